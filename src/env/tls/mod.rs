//! Mutual TLS: what a certificate says, this process's own files, and whom they trust.
//!
//! Errors are sentences for people. They never quote a file, which may hold a key.

#![cfg_attr(
    not(feature = "cli"),
    allow(
        dead_code,
        unused_imports,
        reason = "parts are for servers and the command line"
    )
)]

mod certificate;
mod clients;
mod credentials;
mod explain;
mod files;
mod peer;
mod subject;
mod trust;

pub(crate) use certificate::{Certificate, date};
pub(crate) use credentials::Credentials;
pub(crate) use explain::{describe, explain};
pub(crate) use files::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, Pem, exposed_key};
pub(crate) use peer::{Cut, Peer};
pub(crate) use subject::{Role, Subject, cluster_name};

pub(crate) use trust::{Protocol, host_of, is_loopback, provider};
#[cfg(feature = "cli")]
pub(crate) use {
    certificate::{unix_s, x509},
    explain::is_of_a_ca,
};
