//! `dos-cluster run`, on hosts that have a network and mounts of their own.

mod command;
mod file_system;
mod folds;
mod moments;
mod restores;
mod rewinds;
mod rounds;
pub(crate) mod site;
mod slow;
mod space;
