//! A node's settings: defaults, then a TOML file, then the environment, then flags; the last one wins.
//!
//! A setting has one name everywhere: `peer_listen` in the file is `DOS_CLUSTER_PEER_LISTEN` in the environment and
//! `--peer-listen` on the command line. All faults of all sources are reported together, so that one failed start shows them all.
//! Nothing here reads a file or the environment: the caller passes in what it read.

use std::fmt;

mod layer;
mod legacy;
mod security;
mod settings;
mod value;

use layer::Given;
pub(crate) use layer::{ConfigFault, ConfigFaults, ConfigLayer, Source};
pub use legacy::LegacyListen;
pub(crate) use security::{HttpAuth, TlsMode};
#[cfg(feature = "cli")]
pub(crate) use settings::FLAGS;
pub use settings::NodeConfig;
pub(crate) use settings::SETTINGS;
use settings::*;
#[cfg(feature = "cli")]
pub(crate) use value::bytes as parse_bytes;

/// A setting: its name and meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Setting {
    /// Its name in the TOML file.
    pub key: &'static str,
    /// Its meaning, in one line.
    pub meaning: &'static str,
    /// The allowed values, with an example.
    pub allowed: &'static str,
}

impl Setting {
    /// Its name in the environment: `DOS_CLUSTER_PEER_LISTEN`.
    #[must_use]
    pub(crate) fn variable(&self) -> String {
        format!("{}{}", layer::VARIABLE_PREFIX, self.key.to_uppercase())
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.key)
    }
}

impl NodeConfig {
    /// Merges the layers over the defaults; a later layer wins.
    ///
    /// # Errors
    /// All faults of all layers: unknown keys; values that do not parse or are out of bounds, even if a later layer replaces
    /// them; and values that do not fit together.
    pub fn from_layers(
        layers: impl IntoIterator<Item = ConfigLayer>,
    ) -> Result<Self, ConfigFaults> {
        let mut build = Build::default();
        let mut is_whole = true;
        for layer in layers {
            is_whole &= !layer.is_broken;
            build.faults.extend(layer.faults);
            for (setting, given) in layer.values {
                build.set(setting, given);
            }
        }
        // A source that could not be read may have set values that do fit together.
        if is_whole {
            build.check();
            build.check_security();
            build.check_archive();
        }
        if build.faults.is_empty() {
            Ok(build.config)
        } else {
            Err(ConfigFaults(build.faults))
        }
    }

    /// `host:port` that clients dial.
    #[must_use]
    pub fn client_address(&self) -> &str {
        self.client_advertise
            .as_deref()
            .unwrap_or(&self.client_listen)
    }

    /// `host:port` that the other members dial.
    #[must_use]
    pub fn peer_address(&self) -> &str {
        self.peer_advertise.as_deref().unwrap_or(&self.peer_listen)
    }

    /// `host:port` of health and metrics, as others dial it.
    #[must_use]
    pub fn http_address(&self) -> &str {
        self.http_advertise.as_deref().unwrap_or(&self.http_listen)
    }
}

/// A configuration while it is being merged.
#[derive(Debug, Default)]
struct Build {
    config: NodeConfig,
    /// The values that are set, with their sources; the last one of a setting is in force.
    given: Vec<(Setting, Given)>,
    faults: Vec<ConfigFault>,
}

impl Build {
    /// Takes one value, or records its fault.
    fn set(&mut self, setting: Setting, given: Given) {
        match self.config.set(setting, &given.text) {
            Ok(()) => self.given.push((setting, given)),
            Err(why) => self
                .faults
                .push(ConfigFault::bad_value(setting, &given, why)),
        }
    }

    fn check_archive(&mut self) {
        if let (Some(key), None) = (&self.config.archive_key_file, &self.config.archive) {
            self.together(
                ARCHIVE_KEY_FILE,
                ARCHIVE,
                key.display().to_string(),
                "archive is not set, so nothing would be archived".into(),
            );
        }
    }

    /// Records values that do not fit together.
    fn check(&mut self) {
        let config = self.config.clone();
        if config.election_timeout < config.heartbeat * 2 {
            let heartbeat = humantime::format_duration(config.heartbeat);
            let value = humantime::format_duration(config.election_timeout).to_string();
            let why = format!("it is less than twice the heartbeat, which is {heartbeat}");
            self.together(ELECTION_TIMEOUT, HEARTBEAT, value, why);
        }
        if config.snapshot_log_bytes < config.segment_bytes {
            let segment = value::show_bytes(config.segment_bytes);
            let why = format!("it is less than segment_bytes, which is {segment}");
            let value = value::show_bytes(config.snapshot_log_bytes);
            self.together(SNAPSHOT_LOG_BYTES, SEGMENT_BYTES, value, why);
        }
        if let (Some(warn), Some(full)) = (config.disk.warn_below, config.disk.full_below)
            && warn < full
        {
            let full = value::show_bytes(full);
            let why = format!("it is less than disk_full_bytes, which is {full}");
            self.together(
                DISK_WARN_BYTES,
                DISK_FULL_BYTES,
                value::show_bytes(warn),
                why,
            );
        }
        let listens = [
            (
                LISTEN,
                &config.client_listen,
                ADVERTISE,
                &config.client_advertise,
            ),
            (
                PEER_LISTEN,
                &config.peer_listen,
                ADVERTISE_PEER,
                &config.peer_advertise,
            ),
            (
                HTTP_LISTEN,
                &config.http_listen,
                ADVERTISE_HTTP,
                &config.http_advertise,
            ),
        ];
        for (index, (setting, listen, advertise, advertised)) in listens.into_iter().enumerate() {
            if value::is_wildcard(listen) && advertised.is_none() {
                let why = format!(
                    "it means every address of this machine, which others cannot dial: set {advertise} too ({})",
                    advertise.allowed
                );
                self.together(setting, advertise, listen.clone(), why);
            }
            let twin = listens[..index]
                .iter()
                .find(|(_, other, ..)| value::collide(other, listen));
            if let Some((other, ..)) = twin {
                let why = format!("{other} has the same port: give each setting its own port");
                self.together(setting, *other, listen.clone(), why);
            }
        }
        let legacy = config.legacy_listen.given().unwrap_or_default();
        for (other, listen, ..) in listens {
            if value::collide(listen, legacy) {
                let why = format!("{other} has the same port: give each setting its own port");
                self.together(LEGACY_LISTEN, other, legacy.to_owned(), why);
            }
        }
    }

    /// Refuses settings that promise a protection which a node without certificates does not have.
    fn check_security(&mut self) {
        if self.config.certs.is_some() {
            if self.config.legacy_listen == LegacyListen::IfFree {
                self.config.legacy_listen = LegacyListen::Off;
            }
            return;
        }
        let promises = |setting| {
            setting == TLS_MODE || setting == HTTP_AUTH && self.config.http_auth != HttpAuth::None
        };
        for (setting, given) in self.given.iter().filter(|(setting, _)| promises(*setting)) {
            self.faults.push(ConfigFault::bad_value(
                *setting,
                given,
                format!("it needs {CERTS}, which is not set"),
            ));
        }
    }

    /// Records that `setting` does not fit `other`; names the source of whichever was set, `setting` first.
    fn together(&mut self, setting: Setting, other: Setting, value: String, why: String) {
        let source_of = |wanted: Setting| {
            let newest = self
                .given
                .iter()
                .rev()
                .find(|(setting, _)| *setting == wanted);
            newest.map(|(_, given)| given.source.clone())
        };
        let source = source_of(setting).or_else(|| {
            let other = source_of(other)?;
            Some(Source::Beside(Box::new(other)))
        });
        self.faults.push(ConfigFault {
            key: setting.key.to_owned(),
            value: Some(value),
            source: source.unwrap_or(Source::Default),
            why,
            allowed: Some(setting.allowed),
        });
    }
}

#[cfg(test)]
mod tests;
