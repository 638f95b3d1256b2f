//! `dos-cluster run`, on hosts that have a network and mounts of their own.

mod command;
mod file_system;
mod restores;
mod rounds;
pub(crate) mod site;
mod slow;
