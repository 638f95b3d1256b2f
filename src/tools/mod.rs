//! Commands that start servers of their own: to measure the product, to show it, and to develop against it.

pub(crate) mod bench;
pub(crate) mod demo;
pub(crate) mod dev;
