//! `dos-cluster run`, on hosts that have a network and mounts of their own.

mod archive;
mod archive_upkeep;
mod clients;
mod command;
mod control;
mod copies;
mod durable;
mod exec;
mod file_system;
mod folds;
mod freezes;
mod full;
mod mishaps;
mod moments;
mod operator;
mod outages;
mod parent;
mod recipes;
mod restores;
mod rewinds;
mod rounds;
mod serves;
pub(crate) mod site;
mod slips;
mod slow;
mod space;
mod went_back;
