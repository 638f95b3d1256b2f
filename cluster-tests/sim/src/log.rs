//! What the nodes say: printed when asked for, and searched for damage. No fault changes what is on a disk, so that each such
//! line is a bug.

use std::{
    io,
    sync::{Mutex, PoisonError},
};

use tracing_subscriber::{EnvFilter, Layer, filter::LevelFilter, fmt, prelude::*};

static DAMAGE: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// The first ones say what happened.
const DAMAGE_MAX: usize = 5;
/// A part of each line that reports that the members' states are not the same.
pub const DIFFERENCE: &str = "differ";

pub fn listen(trace: bool) {
    let plain = || fmt::layer().with_ansi(false).without_time();
    let searched = plain()
        .with_writer(|| Search)
        .with_filter(LevelFilter::WARN);
    let mut layers = vec![searched.boxed()];
    if trace {
        let wanted = EnvFilter::from_default_env();
        layers.push(plain().with_writer(io::stderr).with_filter(wanted).boxed());
    }
    tracing_subscriber::registry().with(layers).init();
}

/// The lines about damage since the last call.
pub fn damage() -> Vec<String> {
    std::mem::take(&mut *DAMAGE.lock().unwrap_or_else(PoisonError::into_inner))
}

struct Search;

impl io::Write for Search {
    /// Is given a whole line at a time.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        if ["corrupt", "damaged", DIFFERENCE]
            .iter()
            .any(|it| text.contains(it))
        {
            let mut found = DAMAGE.lock().unwrap_or_else(PoisonError::into_inner);
            if found.len() < DAMAGE_MAX {
                found.push(text.trim().to_owned());
            }
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use io::Write;

    use super::*;

    #[test]
    fn lines_about_damage_are_kept_and_no_others() {
        Search.write_all(b"WARN all is well\n").unwrap();
        Search.write_all(b"WARN the state is corrupt\n").unwrap();
        assert_eq!(damage(), ["WARN the state is corrupt"]);
        assert_eq!(damage(), Vec::<String>::new());
    }
}
