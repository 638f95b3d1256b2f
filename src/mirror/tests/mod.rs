//! The mirror against nodes in this process.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests look at real files, and need no crash safety"
)]

mod content;
mod dir;
