//! A host's slow syncs, wrong clock and bad sectors: the libraries that its node is started with,
//! and the files that control them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::shell::run_with_input;

const SOURCE: &str = include_str!("../../../cluster-tests/src/preload.c");
const LIBRARY: &str = "preload.so";
const SECTOR_SOURCE: &str = include_str!("bad_sector.c");
const SECTOR_LIBRARY: &str = "bad_sector.so";

/// The directory of one host's library and settings.
#[derive(Debug)]
pub struct Preload(PathBuf);

impl Preload {
    pub fn make(dir: &Path) -> Result<Self> {
        fs::create_dir(dir)?;
        for (library, source) in [(LIBRARY, SOURCE), (SECTOR_LIBRARY, SECTOR_SOURCE)] {
            let mut compile = Command::new("cc");
            compile
                .args(["-shared", "-fPIC", "-x", "c", "-", "-ldl", "-o"])
                .arg(dir.join(library));
            run_with_input(&mut compile, source)?;
        }
        Ok(Self(dir.to_owned()))
    }

    /// Loads the library into a program.
    pub fn apply(&self, command: &mut Command) {
        // By a relative path: LD_PRELOAD takes none with blanks or colons.
        command
            .current_dir(&self.0)
            .env("LD_PRELOAD", format!("./{SECTOR_LIBRARY} ./{LIBRARY}"))
            .env("DOS_TEST_FAULTS", &self.0);
    }

    pub fn is_loaded_in(&self, pid: u32) -> Result<bool> {
        let mapped = fs::read_to_string(format!("/proc/{pid}/maps"))?;
        Ok(mapped.contains(&*self.0.join(LIBRARY).to_string_lossy()))
    }

    pub fn delay_syncs(&self, millis: u64) -> Result<()> {
        Ok(fs::write(self.0.join("sync_ms"), millis.to_string())?)
    }

    /// Has the syncs below the node's `state/` hang, or go on.
    pub fn hang_state(&self, hangs: bool) -> Result<()> {
        fs::write(self.0.join("hung_syncs"), "")?;
        Ok(fs::write(
            self.0.join("state_hangs"),
            u8::from(hangs).to_string(),
        )?)
    }

    /// How many syncs have met [`Self::hang_state`].
    pub fn hung_syncs(&self) -> Result<u64> {
        Ok(fs::metadata(self.0.join("hung_syncs"))?.len())
    }

    pub fn shift_clock(&self, seconds: i64) -> Result<()> {
        Ok(fs::write(self.0.join("clock_s"), seconds.to_string())?)
    }
}
