//! How much room there is on the disk under the data directory: the band that it is in, and the reserve.
//!
//! ```text
//! free space     roomy   |   low: a warning   |   full: no new data, but the log is followed   |   spent: small entries only
//!                     warn_below           full_below                                 half of full_below
//! ```
//! Beside that a file sets room aside, against whatever else writes to the disk. It is removed when hardly anything else is free, so
//! that a node can still vote, remove, and start.
//!
//! Inodes have the same bands and a reserve of their own; an exceeded quota and a low file size limit count as spent. Where `log/` or
//! `state/` has a disk of its own, the worst disk decides.

mod growth;
mod reserve;
mod usage;
mod volume;

use std::{
    cmp::Reverse,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use usage::Usage;
use volume::{Volume, exceeds_quota};

use super::tasks::disk_space::LargestJob;
use crate::{
    domain::ByteSize,
    env::{fs, sync::Mutex, time::Instant},
    pb::{DiskBand, DiskParts, DiskRoom, DiskShortage},
    storage::identity::parts,
};

/// How often the data directory is measured. While there is plenty of room, that may take a thousandth of the time.
const MEASURE_EVERY: Duration = Duration::from_mins(1);
const MEASURE_SOON: Duration = Duration::from_secs(5);

/// The bounds of the bands, and the reserve, as they were set, in bytes. What was not set hangs on the size of the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskLimits {
    /// Free space below which a disk counts as low.
    pub warn_below: Option<u64>,
    /// Free space below which no new data is taken.
    pub full_below: Option<u64>,
    /// Room set aside.
    pub reserve: Option<u64>,
}

/// The limits of a disk of a known size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limits {
    warn_below: u64,
    full_below: u64,
    reserve: u64,
}

impl DiskLimits {
    fn of(self, size: u64) -> Limits {
        const MIB: u64 = 1 << 20;
        // The state store and the log go on writing for a moment, and sort what they have. A small disk is not all margin.
        let full_below = (size / 20).clamp(256 * MIB, 1024 * MIB).min(size / 4);
        let full_below = self.full_below.unwrap_or(full_below);
        let warn_below = self.warn_below.unwrap_or(full_below.saturating_mul(3));
        Limits {
            warn_below: warn_below.max(full_below),
            full_below,
            reserve: self.reserve.unwrap_or((full_below / 4).min(64 * MIB)),
        }
    }
}

impl Limits {
    /// What background work leaves free.
    fn kept_for_appends(self) -> u64 {
        // The warning may be set to come as late as the refusal.
        let margin = (self.full_below / 2).min(256 << 20);
        self.warn_below.max(self.full_below.saturating_add(margin))
    }

    /// The band of a disk that was in `before`. It leaves a band for a better one only with an eighth more room than it takes to stay
    /// there.
    fn band(self, free: u64, before: DiskBand) -> DiskBand {
        let is_below = |bound: u64, band: DiskBand| {
            let stays = before >= band;
            free < if stays {
                bound.saturating_add(bound / 8)
            } else {
                bound
            }
        };
        if is_below(self.full_below / 2, DiskBand::Spent) {
            DiskBand::Spent
        } else if is_below(self.full_below, DiskBand::Full) {
            DiskBand::Full
        } else if is_below(self.warn_below, DiskBand::Low) {
            DiskBand::Low
        } else {
            DiskBand::Roomy
        }
    }
}

/// Watches the disk of a node.
#[derive(Debug)]
pub(super) struct Disk {
    dir: PathBuf,
    limits: DiskLimits,
    known: Mutex<Known>,
    /// Apart from `known`, which stays locked while the disk hangs.
    shortage: Mutex<String>,
    largest_job: Mutex<Option<LargestJob>>,
    usage: Mutex<Usage>,
}

#[derive(Debug)]
struct Known {
    reported: (DiskBand, DiskShortage),
    volumes: Vec<Volume>,
    /// When the data directory was last measured, and how long that took.
    measured: Option<(Instant, Duration)>,
}

impl Disk {
    /// Looks at the disk for the first time, and gives the reserve back if nothing else is free: the node is about to start.
    pub(super) fn open(dir: &Path, limits: DiskLimits) -> Self {
        let [_, state, log] = parts::of(dir);
        let mut volumes = vec![Volume::of(dir)];
        for part in [state, log] {
            if volumes
                .iter()
                .all(|known| fs::crosses_mounts(&known.dir, &part))
            {
                volumes.push(Volume::of(&part));
            }
        }
        let this = Self {
            dir: dir.to_owned(),
            limits,
            known: Mutex::new(Known {
                reported: (DiskBand::Roomy, DiskShortage::Unspecified),
                volumes,
                measured: None,
            }),
            shortage: Mutex::default(),
            largest_job: Mutex::default(),
            usage: Mutex::default(),
        };
        if let Err(error) = this.look() {
            tracing::warn!(dir = %dir.display(), %error, "cannot see how much room the disk has");
        }
        this
    }

    /// The job that takes most of the room, as far as it was weighed.
    pub(super) fn largest_job(&self) -> Option<LargestJob> {
        self.largest_job.lock().clone()
    }

    pub(super) fn set_largest_job(&self, job: Option<LargestJob>) {
        *self.largest_job.lock() = job;
    }

    /// What the data directory takes just now. Blocks while the disk does.
    pub(super) fn measure(&self) -> io::Result<u64> {
        let usage = Usage::measure(&self.dir)?;
        *self.usage.lock() = usage;
        Ok(usage.bytes())
    }

    /// What took that space when it was last measured, if the jobs have so many bytes.
    pub(super) fn parts(&self, jobs_bytes: u64) -> DiskParts {
        self.usage.lock().with_jobs(jobs_bytes)
    }

    /// What the disk is short of, and where; empty when that is free space in the data directory, or nothing.
    pub(super) fn shortage(&self) -> String {
        self.shortage.lock().clone()
    }

    /// Refuses background work that would add `bytes` to the data directory, if the disk is low afterwards: that room is for appends.
    /// Blocks while the disk does.
    pub(super) fn check_spare(&self, bytes: u64) -> Result<(), String> {
        let shortage = self.shortage();
        if !shortage.is_empty() {
            return Err(shortage);
        }
        let space =
            fs::space(&self.dir).map_err(|error| format!("the free space is unknown: {error}"))?;
        let kept = self.limits.of(space.size).kept_for_appends();
        if space.free < kept.saturating_add(bytes) {
            let (free, kept) = (ByteSize(space.free), ByteSize(kept));
            return Err(format!(
                "the disk has only {free} free, and {kept} must be kept for appends to journals"
            ));
        }
        match fs::inodes(&self.dir) {
            Some(inodes) if inodes.free < Limits::of_inodes(inodes.all).kept_for_appends() => {
                Err(format!("only {} inodes are free", inodes.free))
            }
            _ => Ok(()),
        }
    }

    /// Whether the free space is clearly above that at which appends are refused. Blocks while the disk does.
    #[cfg(feature = "cli")]
    pub(super) fn has_margin(&self) -> bool {
        fs::space(&self.dir)
            .is_ok_and(|space| space.free / 5 > self.limits.of(space.size).full_below / 4)
    }

    /// Looks how much room there is; sets the reserve aside, or gives it back. Blocks while the disk does.
    pub(super) fn look(&self) -> io::Result<DiskRoom> {
        let mut known = self.known.lock();
        let (quota_hit, is_start) = (fs::take_quota_hit(), known.measured.is_none());
        let mut found = Vec::new();
        for volume in &mut known.volumes {
            let quota_hit = quota_hit || is_start && exceeds_quota(&volume.dir, 0);
            let (room, why) = volume.look(self.limits, quota_hit)?;
            found.push((room, why, volume.dir.clone()));
        }
        let worst = found
            .into_iter()
            .min_by_key(|(room, ..)| (Reverse(room.band()), room.free_bytes));
        let (room, why, dir) = worst.expect("the data directory is on a volume");
        let band = room.band();
        if (band, room.shortage()) != known.reported {
            report(&dir, &room, &why);
            known.reported = (band, room.shortage());
        }
        let is_plain = dir == self.dir && room.shortage() == DiskShortage::Unspecified;
        *self.shortage.lock() = if is_plain || band == DiskBand::Roomy {
            String::new()
        } else {
            format!("{why} in {}", dir.display())
        };
        let pause = |took: Duration| match band {
            DiskBand::Roomy => (took * 1000).clamp(MEASURE_SOON, MEASURE_EVERY),
            _ => MEASURE_SOON,
        };
        if (known.measured).is_none_or(|(at, took)| at.elapsed() >= pause(took)) {
            let began = Instant::now();
            // The bands must not depend on a figure that is only shown.
            self.measure().ok();
            known.measured = Some((Instant::now(), began.elapsed()));
        }
        Ok(DiskRoom {
            used_bytes: self.usage.lock().bytes(),
            ..room
        })
    }
}

fn report(dir: &Path, room: &DiskRoom, why: &str) {
    let (dir, free) = (dir.display(), ByteSize(room.free_bytes));
    let full_below = ByteSize(room.full_below_bytes);
    match room.band() {
        DiskBand::Low if room.shortage() == DiskShortage::Inodes => {
            tracing::warn!(%dir, %free, "the disk is nearly full: {why}");
        }
        DiskBand::Low => tracing::warn!(
            %dir, %free, "the disk is nearly full: below {full_below} of free space this node takes no new data"
        ),
        DiskBand::Full => tracing::error!(
            %dir, %free, why, "the disk is full: this node takes no new data until there is room"
        ),
        DiskBand::Spent => tracing::error!(
            %dir, %free, why, "the disk is full: the remaining space is kept for deletions, \
                elections and membership changes"
        ),
        DiskBand::Roomy | DiskBand::Unspecified => tracing::info!(%dir, %free, "the disk has room"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_limits_hang_on_the_size_of_the_disk_unless_they_are_set() {
        let of = |size| DiskLimits::default().of(size);
        assert_eq!(of(1000 * GIB).full_below, GIB);
        assert_eq!(of(10 * GIB).full_below, GIB / 2);
        assert_eq!(of(2 * GIB).full_below, GIB / 4);
        assert_eq!(of(GIB / 4).full_below, GIB / 16);
        assert_eq!(
            (of(GIB).warn_below, of(GIB).reserve),
            (GIB / 4 * 3, 64 << 20)
        );
        let set = DiskLimits {
            full_below: Some(GIB),
            ..DiskLimits::default()
        };
        assert_eq!(set.of(2 * GIB).warn_below, 3 * GIB);
    }

    #[test]
    fn a_disk_does_not_change_its_band_to_and_fro() {
        use DiskBand::{Full, Low, Roomy, Spent};
        let limits = Limits {
            warn_below: 3000,
            full_below: 1000,
            reserve: 100,
        };
        let mut band = Roomy;
        let free = [
            3000, 2999, 3001, 1000, 999, 1001, 500, 499, 501, 600, 1100, 1130, 3370, 3380,
        ];
        let bands = free.map(|free| {
            band = limits.band(free, band);
            band
        });
        let expected = [
            Roomy, Low, Low, Low, Full, Full, Full, Spent, Spent, Full, Full, Low, Low, Roomy,
        ];
        assert_eq!(bands, expected);
    }

    #[test]
    fn a_look_tells_the_truth_of_this_disk() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Some(1 << 20);
        let limits = DiskLimits {
            reserve,
            full_below: Some(1),
            warn_below: Some(1),
        };
        let disk = Disk::open(dir.path(), limits);
        let room = disk.look().unwrap();
        assert_eq!(room.band(), DiskBand::Roomy);
        assert!(room.free_bytes > 0 && room.free_bytes <= room.size_bytes);
        assert!(room.used_bytes < 4 << 20);
        let all = DiskLimits {
            full_below: Some(u64::MAX),
            ..limits
        };
        let room = Disk::open(dir.path(), all).look().unwrap();
        assert_eq!(room.band(), DiskBand::Spent);
    }
}
