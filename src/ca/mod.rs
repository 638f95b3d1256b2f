//! A cluster's certificate authority, which lives in a directory on the user's machine.

pub(crate) mod authority;
mod keyring;
pub(crate) mod orders;

pub(crate) use keyring::Keyring;
