//! Reads from `/proc` which resources processes and the disk have used. A figure that cannot be read is zero.

use std::{os::unix::fs::MetadataExt, path::Path};

use procfs::{CurrentSI, DiskStat, KernelStats, process::Process};

use crate::env::fs;

const SECTOR_BYTES: u64 = 512;

/// The resources that a process has used since it started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    /// CPU seconds, user and system.
    pub(super) cpu_s: f64,
    /// Bytes that it made the kernel write: pages that became dirty, so a page that was written twice counts twice.
    pub(super) write_bytes: u64,
    /// Bytes that had to be read from the disk for it.
    pub(super) read_bytes: u64,
    /// The most resident memory that it ever had, in bytes.
    pub(super) peak_rss: u64,
}

impl Usage {
    pub(super) fn of(pid: u32) -> Self {
        let Ok(process) = Process::new(pid.cast_signed()) else {
            return Self::default();
        };
        let (io, status) = (process.io().ok(), process.status().ok());
        Self {
            cpu_s: seconds(process.stat().map_or(0, |it| it.utime + it.stime)),
            write_bytes: io.map_or(0, |it| it.write_bytes),
            read_bytes: io.map_or(0, |it| it.read_bytes),
            peak_rss: status.and_then(|it| it.vmhwm).unwrap_or(0) * 1024,
        }
    }
}

/// CPU seconds that the whole machine has spent working: not idle, waiting or stolen.
pub(super) fn machine_cpu_s() -> f64 {
    let Ok(KernelStats { total, .. }) = KernelStats::current() else {
        return 0.0;
    };
    let interrupts = total.irq.unwrap_or(0) + total.softirq.unwrap_or(0);
    seconds(total.user + total.nice + total.system + interrupts)
}

/// Bytes written to the device that holds a directory, by anybody.
pub(super) fn device_write_bytes(dir: &Path) -> u64 {
    let Ok(found) = fs::metadata(dir) else {
        return 0;
    };
    let is_it = |it: &DiskStat| {
        rustix::fs::makedev(it.major.cast_unsigned(), it.minor.cast_unsigned()) == found.dev()
    };
    let disk = procfs::diskstats()
        .unwrap_or_default()
        .into_iter()
        .find(is_it);
    disk.map_or(0, |it| it.sectors_written * SECTOR_BYTES)
}

#[expect(clippy::cast_precision_loss, reason = "hundredths of a second")]
fn seconds(ticks: u64) -> f64 {
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_used_something() {
        let spent = |usage: Usage| usage.cpu_s + usage.peak_rss as f64;
        assert!(spent(Usage::of(std::process::id())) > 0.0);
        assert!(machine_cpu_s() > 0.0);
        assert!(spent(Usage::of(u32::MAX)) == 0.0);
    }
}
