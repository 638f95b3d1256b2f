//! The operator's actions, mixed at random.
