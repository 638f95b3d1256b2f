//! Makes local files equal to the cluster's, from the parts and hashes that `Journals/ReadFiles` sends.

pub(crate) mod draft;
pub(crate) mod files;
pub(crate) mod lengths;
pub(crate) mod ranges;
