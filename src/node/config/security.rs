//! How much a node with certificates asks of others.

/// The steps in which a running cluster changes over to TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsMode {
    /// Accepts TLS and plaintext, and dials plaintext.
    Accept,
    /// Accepts both, and dials TLS.
    Dial,
    /// Only TLS.
    Require,
}

impl TlsMode {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Dial => "dial",
            Self::Require => "require",
        }
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut all = [Self::Accept, Self::Dial, Self::Require].into_iter();
        all.find(|mode| mode.as_str() == text.trim())
            .ok_or_else(|| "it is not a TLS mode".to_owned())
    }
}

/// Who may see the page and the metrics from another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HttpAuth {
    /// Whoever has a certificate with the role `viewer`, `admin` or `node`.
    Viewer,
    /// Everybody.
    None,
}

impl HttpAuth {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match text.trim() {
            "viewer" => Ok(Self::Viewer),
            "none" => Ok(Self::None),
            _ => Err("it is not a role that this setting accepts".to_owned()),
        }
    }
}
