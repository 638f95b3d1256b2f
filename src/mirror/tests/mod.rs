//! The mirror against nodes in this process.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests look at real files, and need no crash safety"
)]

mod content;
mod dir;
mod operator;

use super::{DirMirror, MirrorOptions, MirrorSettings};
use crate::client::Client;

impl DirMirror {
    fn start(client: &Client, options: MirrorOptions) -> Self {
        Self::start_with(client, options, MirrorSettings::default())
    }

    fn start_deleting(client: &Client, options: MirrorOptions) -> Self {
        let settings = MirrorSettings {
            delete: true,
            state_dir: None,
        };
        Self::start_with(client, options, settings)
    }
}
