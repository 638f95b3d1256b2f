//! Why a history cannot be compacted or trimmed.

/// IMPORTANT: this text is part of the log's format and of the stored records.
const READERS: &str = "a slow restore, standby or reader keeps old history from being dropped";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Problem {
    #[default]
    None,
    /// Slow readers keep the history beyond its bound.
    Readers,
    /// A compaction has failed with this message.
    Failed(String),
}

impl Problem {
    /// The message for people, which is also the stored form.
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::None => "",
            Self::Readers => READERS,
            Self::Failed(message) => message,
        }
    }
}

impl From<String> for Problem {
    fn from(stored: String) -> Self {
        match stored.as_str() {
            "" => Self::None,
            READERS => Self::Readers,
            _ => Self::Failed(stored),
        }
    }
}
