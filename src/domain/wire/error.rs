//! The error of everything that decodes.

/// Why bytes were refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// A stored value is too short, does not match its checksum, or does not parse.
    #[error("{what} is corrupt: {why}")]
    Damaged {
        /// The kind of value.
        what: &'static str,
        /// The problem.
        why: String,
    },
    /// A stored value is whole, but of a format that only a newer version of this program knows.
    #[error(
        "{what} has format {found}, but this release reads only formats up to {supported}: use a \
         newer dos-cluster"
    )]
    Newer {
        /// The kind of value.
        what: &'static str,
        /// Its format.
        found: u32,
        /// The newest format that this program reads.
        supported: u32,
    },
    /// A message lacks a required field, or has an invalid value in one.
    #[error("bad {field}: {why}")]
    BadField {
        /// The field.
        field: &'static str,
        /// The problem.
        why: String,
    },
}

impl CodecError {
    pub(crate) fn damaged(what: &'static str, why: impl ToString) -> Self {
        Self::Damaged {
            what,
            why: why.to_string(),
        }
    }

    pub(crate) fn field(field: &'static str, why: impl ToString) -> Self {
        Self::BadField {
            field,
            why: why.to_string(),
        }
    }
}

impl From<std::convert::Infallible> for CodecError {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}
