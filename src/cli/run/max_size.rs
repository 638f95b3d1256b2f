//! `--max-size`, and `--max-size-file` for a limit that changes while the program runs.

use std::{
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::Args;

use crate::{
    console::{Failure, arguments},
    env::{fs, task, time},
    run::SizeLimit,
};

const READ_EVERY: Duration = Duration::from_secs(1);
const FILE_BYTES_MAX: u64 = 64;

#[derive(Debug, Args)]
pub(super) struct MaxSize {
    /// Fail with ENOSPC any write that would make the files larger than this, such as 10GiB; `df`
    /// shows it
    #[arg(long, value_name = "SIZE", value_parser = arguments::bytes, help_heading = "Files")]
    max_size: Option<u64>,
    /// Take --max-size from this file, which is read again every second
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "max_size",
        help_heading = "Files"
    )]
    max_size_file: Option<PathBuf>,
}

impl MaxSize {
    /// Returns the limit, and keeps it up to date as long as the runtime lives.
    pub(super) fn follow(self) -> Result<Option<Arc<SizeLimit>>, Failure> {
        let Some(path) = self.max_size_file else {
            return Ok(self.max_size.map(|bytes| Arc::new(SizeLimit::new(bytes))));
        };
        let limit = Arc::new(SizeLimit::new(read(&path).map_err(Failure::usage)?));
        let followed = limit.clone();
        tokio::spawn(async move {
            let mut failures = 0_u64;
            loop {
                time::sleep(READ_EVERY).await;
                let path = path.clone();
                match task::blocking(move || read(&path)).await {
                    Ok(bytes) => {
                        followed.set(bytes);
                        failures = 0;
                    }
                    Err(why) => {
                        // The first failure may be a file that is just being written.
                        failures += 1;
                        if failures == 2 {
                            tracing::warn!("{why}; the last limit stays in force");
                        }
                    }
                }
            }
        });
        Ok(Some(limit))
    }
}

fn read(path: &Path) -> Result<u64, String> {
    let mut text = String::new();
    fs::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text))
        .map_err(|error| error.to_string())
        .and_then(|_| arguments::bytes(text.trim()))
        .map_err(|why| format!("cannot read a size from {}: {why}", path.display()))
}
