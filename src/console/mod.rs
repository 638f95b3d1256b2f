//! What every command stands on: its clients, its output, its log, its signals and its exit code.
//!
//! Only [`output`] prints. Data goes to stdout and messages go to stderr, so that a pipe gets only data. With `-o json` both are JSON: one
//! document on stdout, and one object a line on stderr, `{"note": ...}` or `{"error": ...}`. `journal read` and `completions` print plain bytes.

pub(crate) mod arguments;
pub(crate) mod exit;
pub(crate) mod lifeline;
pub(crate) mod log;
pub(crate) mod nodes;
pub(crate) mod output;
mod progress;
pub(crate) mod replace;
pub(crate) mod signals;

use std::{path::PathBuf, sync::OnceLock, time::Duration};

use crate::{
    client::{Client, ClientOptions},
    env::{
        net::Dialer,
        tls::{self, Credentials},
    },
};
pub(crate) use exit::{Exit, Failure, cannot};
pub(crate) use output::{Column, Output, counted, fields, moment, or_dash, table};
pub(crate) use progress::Progress;
pub(crate) use signals::stop_signal;

/// The address that the client tries when none is given.
pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:7420";

/// What every command gets: options, output, and how to make clients.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) endpoints: Vec<String>,
    pub(crate) timeout: Duration,
    pub(crate) output: Output,
    pub(crate) identity: Option<PathBuf>,
    /// Read when the first client needs it: other commands work with an expired one.
    credentials: OnceLock<Result<Credentials, String>>,
}

impl Context {
    pub(crate) fn new(
        endpoints: Vec<String>,
        timeout: Duration,
        output: Output,
        identity: Option<PathBuf>,
    ) -> Self {
        Self {
            endpoints,
            timeout,
            output,
            identity,
            credentials: OnceLock::new(),
        }
    }

    /// The same for a cluster that the command has started itself.
    pub(crate) fn with_identity(&self, identity: Option<PathBuf>) -> Self {
        Self {
            identity,
            credentials: OnceLock::new(),
            ..self.clone()
        }
    }

    /// How to connect to nodes.
    pub(crate) fn dialer(&self) -> Result<Dialer, Failure> {
        let Some(path) = &self.identity else {
            return Ok(Dialer::default());
        };
        let credentials = self.credentials.get_or_init(|| {
            let credentials = Credentials::load(path, None)?;
            if let Some(warning) = tls::exposed_key(path) {
                self.output.warn(&format!("warning: {warning}"));
            }
            Ok(credentials)
        });
        Ok(Some(credentials.clone().map_err(Failure::usage)?).into())
    }

    /// A client of the cluster behind the endpoints.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.client_of(&self.endpoints)
    }

    /// A client of the cluster behind these endpoints.
    pub(crate) fn client_of(&self, endpoints: &[String]) -> Result<Client, Failure> {
        let defaults = ClientOptions::new(endpoints.iter().cloned());
        let options = ClientOptions {
            timeout: self.timeout,
            attempt_timeout: defaults.attempt_timeout.min(self.timeout),
            connect_timeout: defaults.connect_timeout.min(self.timeout),
            ..defaults
        };
        // Only an invalid endpoint can fail here.
        Client::with_dialer(options, self.dialer()?)
            .map_err(|error| Failure::usage(error.to_string()))
    }
}
