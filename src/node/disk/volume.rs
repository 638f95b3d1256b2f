//! One file system under a data directory, and what it is short of.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    DiskLimits, Limits,
    growth::Growth,
    reserve::{InodeReserve, Reserve, write_random},
};
use crate::{
    domain::ByteSize,
    env::{fs, limits, time::Instant},
    pb::{DiskBand, DiskRoom, DiskShortage},
    storage::identity::parts::RESERVE,
};

/// The longest file of the state store: 64 MiB, and the last record.
const FILE_BYTES: u64 = 72 << 20;
/// With fewer free inodes a disk is full, unless it has very few in all.
const FULL_BELOW_INODES: u64 = 256;
/// How often an exceeded quota is tried again.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// What such a probe writes. A write works also where space cannot be allocated beforehand.
const PROBE_BYTES: u64 = 256 << 10;

#[derive(Debug)]
pub(super) struct Volume {
    pub(super) dir: PathBuf,
    space_band: DiskBand,
    inode_band: DiskBand,
    growth: Growth,
    reserve: Reserve,
    inode_reserve: InodeReserve,
    /// While a quota is exceeded: when that was last tried, and how many bytes are known to fit.
    quota: Option<(Instant, u64)>,
}

impl Limits {
    /// The bands of a file system with so many inodes.
    pub(super) fn of_inodes(all: u64) -> Self {
        let full_below = FULL_BELOW_INODES.min(all / 8);
        Self {
            warn_below: 3 * full_below,
            full_below,
            reserve: 0,
        }
    }
}

impl Volume {
    pub(super) fn of(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            space_band: DiskBand::Roomy,
            inode_band: DiskBand::Roomy,
            growth: Growth::default(),
            reserve: Reserve::of(dir),
            inode_reserve: InodeReserve::of(dir),
            quota: None,
        }
    }

    /// Returns how much room there is, and a clause that names the shortage; sets the reserves aside, or gives them back.
    pub(super) fn look(
        &mut self,
        set: DiskLimits,
        quota_hit: bool,
    ) -> io::Result<(DiskRoom, String)> {
        let mut space = fs::space(&self.dir)?;
        let limits = set.of(space.size);
        let file_bytes = limits::file_bytes();
        let reserve = limits.reserve.min(file_bytes);
        // More than the reserve, which is set aside again first.
        let quota_needed = reserve.saturating_add(reserve / 2).min(file_bytes);
        if self
            .quota
            .map_or(quota_hit, |(at, _)| at.elapsed() >= PROBE_EVERY)
        {
            self.quota = exceeds_quota(&self.dir, quota_needed).then(|| {
                self.reserve.keep(0, reserve, limits.full_below);
                let fits = !exceeds_quota(&self.dir, reserve / 2);
                (Instant::now(), if fits { reserve / 2 } else { 0 })
            });
        }
        if self.quota.is_none() && self.reserve.keep(space.free, reserve, limits.full_below) {
            space = fs::space(&self.dir)?;
        }
        self.space_band = limits.band(space.free, self.space_band);
        // A reserve that is being written is no growth of the data.
        let unused_bytes = space.free.saturating_add(self.reserve.held_bytes());
        self.growth.add(Instant::now(), unused_bytes);
        let (free, size) = (ByteSize(space.free), ByteSize(space.size));
        let mut worst = (
            self.space_band,
            DiskShortage::Unspecified,
            format!("{free} of {size} are free"),
        );
        if let Some(why) = self.look_at_inodes()
            && self.inode_band > worst.0
        {
            worst = (self.inode_band, DiskShortage::Inodes, why);
        }
        if let Some((_, fits)) = self.quota {
            space.free = space.free.min(fits);
            let why = format!(
                "the disk quota is exceeded ({} of it must be free)",
                ByteSize(quota_needed)
            );
            worst = (DiskBand::Spent, DiskShortage::Quota, why);
        }
        if file_bytes < FILE_BYTES {
            let (limit, needed) = (ByteSize(file_bytes), ByteSize(FILE_BYTES));
            let why = format!(
                "the file size limit (ulimit -f, LimitFSIZE) is {limit}, and files of {needed} are needed"
            );
            worst = (DiskBand::Spent, DiskShortage::FileSize, why);
        }
        let (band, shortage, why) = worst;
        let room = DiskRoom {
            band: band.into(),
            shortage: shortage.into(),
            free_bytes: space.free,
            size_bytes: space.size,
            full_below_bytes: limits.full_below,
            growth_per_day_bytes: self.growth.per_day(),
            full_in_s: self
                .growth
                .until_gone(space.free.saturating_sub(limits.full_below)),
            ..DiskRoom::default()
        };
        Ok((room, why))
    }

    fn look_at_inodes(&mut self) -> Option<String> {
        let inodes = fs::inodes(&self.dir)?;
        let limits = Limits::of_inodes(inodes.all);
        self.inode_reserve.keep(inodes.free, limits.full_below);
        self.inode_band = limits.band(inodes.free, self.inode_band);
        Some(format!("{} of {} inodes are free", inodes.free, inodes.all))
    }
}

/// Whether a quota refuses a new file of so many bytes. Makes one to find out, and removes it.
pub(super) fn exceeds_quota(dir: &Path, bytes: u64) -> bool {
    if cfg!(sim) {
        return false;
    }
    let path = dir.join(RESERVE).with_extension("probe");
    let tried = fs::open_or_create(&path).and_then(|file| {
        fs::reserve(&file, bytes)?;
        write_random(&file, 0..PROBE_BYTES.min(limits::file_bytes()))
    });
    let _ = fs::remove_file(&path); // the next probe does it
    tried.is_err_and(|error| error.kind() == io::ErrorKind::QuotaExceeded)
}
