//! Where a node serves legacy workers.

use super::value;

/// The default address: the port that legacy workers know, on loopback because their protocol has no authentication.
pub(crate) const LEGACY_LISTEN_DEFAULT: &str = "127.0.0.1:9999";

/// Where a node serves legacy workers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum LegacyListen {
    /// Not set: at `LEGACY_LISTEN_DEFAULT`, unless another process listens there. Of several nodes on one machine only one can.
    #[default]
    IfFree,
    /// At this address; if it is taken, the node does not start.
    At(String),
    /// Not at all.
    Off,
}

impl LegacyListen {
    /// The address, if one was set.
    #[must_use]
    pub fn given(&self) -> Option<&str> {
        match self {
            Self::At(address) => Some(address),
            Self::IfFree | Self::Off => None,
        }
    }

    /// The address to listen on; `None` when legacy workers are not served.
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        match self {
            Self::IfFree => Some(LEGACY_LISTEN_DEFAULT),
            Self::At(address) => Some(address),
            Self::Off => None,
        }
    }
}

/// Parses an address, or `off`; an empty text means `off` too.
pub(super) fn listen(text: &str) -> Result<LegacyListen, String> {
    match text.trim() {
        "" | "off" => Ok(LegacyListen::Off),
        address => value::address(address).map(LegacyListen::At),
    }
}
