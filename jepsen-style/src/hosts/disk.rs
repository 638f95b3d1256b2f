//! A host's disk: an ext4 file system in a file, which can lose what was not synced.
//!
//! It is mounted with `data=journal`. Then everything goes through the page cache, also what is written past it, and reaches the
//! file only with a sync: what a power cut takes is just what was never synced.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use super::node::await_some;
use crate::shell::{run, sh};

/// A tenth of this is more than the free space below which a node takes no data. The image is sparse.
const BYTES: u64 = 4 << 30;
const ORDINARY: &str = "loop";
/// Other programs' tests may last as long.
const RELEASED_WITHIN: Duration = Duration::from_mins(2);

/// A process that takes the power from a disk as soon as it is told to.
#[derive(Debug)]
pub struct PowerSwitch(Child);

impl PowerSwitch {
    /// From now on nothing reaches the disk, not even what is cached: every write and sync fails.
    pub fn cut(mut self) -> Result<()> {
        let mut input = self.0.stdin.take().context("perl's input")?;
        input.write_all(b"now\n")?;
        drop(input);
        let ended = self.0.wait().context("cannot wait for perl")?;
        ensure!(ended.success(), "the power was not cut: {ended}");
        Ok(())
    }
}

/// See the module.
#[derive(Debug, Clone)]
pub struct Disk {
    image: PathBuf,
    mounted_at: PathBuf,
    options: &'static str,
    /// How full [`Disk::adjust_ballast`] makes the disk.
    pub full_percent: u64,
}

impl Disk {
    /// Makes and mounts one.
    pub fn make(image: PathBuf, mounted_at: PathBuf) -> Result<Self> {
        // The file system's own sync, every 300 s, is no part of what is tested.
        Self::with_options(image, mounted_at, "loop,data=journal,commit=300")
    }

    /// The same with the usual options, with which a sync of one file does not save the others.
    pub fn make_ordinary(image: PathBuf, mounted_at: PathBuf) -> Result<Self> {
        Self::with_options(image, mounted_at, ORDINARY)
    }

    fn with_options(image: PathBuf, mounted_at: PathBuf, options: &'static str) -> Result<Self> {
        let file =
            File::create(&image).with_context(|| format!("cannot create {}", image.display()))?;
        file.set_len(BYTES)?;
        fs::create_dir_all(&mounted_at)
            .with_context(|| format!("cannot create {}", mounted_at.display()))?;
        let disk = Self {
            image,
            mounted_at,
            options,
            full_percent: 0,
        };
        disk.format()?;
        disk.mount()?;
        disk.write_witness()?;
        Ok(disk)
    }

    fn format(&self) -> Result<()> {
        let options = "lazy_itable_init=1,lazy_journal_init=1";
        let mut command = Command::new("mkfs.ext4");
        command.args(["-q", "-F", "-m", "0", "-J", "size=64", "-E", options]);
        run(command.arg(&self.image))?;
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.mounted_at
    }

    /// Where the node keeps its data.
    pub fn data_dir(&self) -> PathBuf {
        self.mounted_at.join("data")
    }

    pub fn mount(&self) -> Result<()> {
        self.mount_with(self.options)
    }

    /// Until the next mount, a sync of one file does not save the others.
    pub fn remount_ordinary(&self) -> Result<()> {
        self.unmount()?;
        self.mount_with(ORDINARY)
    }

    fn mount_with(&self, options: &str) -> Result<()> {
        let mut command = Command::new("mount");
        command.args(["-o", options]);
        run(command.arg(&self.image).arg(&self.mounted_at))?;
        Ok(())
    }

    /// Mounts it again if its power was cut and that was not done.
    pub fn revive(&self) -> Result<()> {
        let probe = self.mounted_at.join("probe");
        if fs::write(&probe, "?").is_ok() {
            return fs::remove_file(&probe).context("cannot remove the probe");
        }
        self.unmount()?;
        self.mount()
    }

    /// IMPORTANT: a process that was started meanwhile in a mount namespace of its own keeps the file system there, and what is then done
    /// to the image would damage it. So this waits until nobody has it.
    pub fn unmount(&self) -> Result<()> {
        // With the dead mounts of `run` in it, and while its last processes exit.
        sh(&format!("umount --lazy {}", self.mounted_at.display()))?;
        let image = self.image.display();
        let what = format!("{image} is mounted in no other namespace");
        await_some(&what, RELEASED_WITHIN, || {
            let devices = run(Command::new("losetup").arg("--associated").arg(&self.image))?;
            Ok(devices.is_empty().then_some(()))
        })
    }

    pub fn remove(&self) -> Result<()> {
        self.unmount()?;
        Ok(fs::remove_file(&self.image)?)
    }

    /// An empty disk instead of this one.
    pub fn replace(&self) -> Result<()> {
        self.unmount()?;
        self.format()?;
        self.mount()?;
        self.write_witness()
    }

    /// Prepares a power cut, so that it comes at the moment when it is [made](PowerSwitch::cut).
    pub fn power_switch(&self) -> Result<PowerSwitch> {
        // EXT4_IOC_SHUTDOWN without a flush of the journal, once a line comes. Debian is never without perl.
        const SHUTDOWN: &str = "my $flags = pack('L', 2); open(my $disk, '<', $ARGV[0]) or die $!; \
                                $| = 1; print \"ready\\n\"; defined(<STDIN>) or exit; ioctl($disk, 0x8004587d, $flags) or die $!";
        let mut process = Command::new("perl")
            .args(["-e", SHUTDOWN])
            .arg(&self.mounted_at)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run perl")?;
        let output = process.stdout.take().context("perl's output")?;
        BufReader::new(output).read_line(&mut String::new())?;
        Ok(PowerSwitch(process))
    }

    /// Holds every write and sync until [`Disk::thaw`].
    pub fn freeze(&self) -> Result<()> {
        sh(&format!("fsfreeze --freeze {}", self.mounted_at.display()))?;
        Ok(())
    }

    pub fn thaw(&self) -> Result<()> {
        sh(&format!(
            "fsfreeze --unfreeze {}",
            self.mounted_at.display()
        ))?;
        Ok(())
    }

    /// Writes and syncs the first half of a file, on an empty disk.
    fn write_witness(&self) -> Result<()> {
        let mut file = File::create(self.witness())?;
        file.write_all(&[b's'; Self::HALF])?;
        file.sync_all()?;
        File::open(&self.mounted_at)?.sync_all()?;
        Ok(())
    }

    /// Writes another half, and does not sync it; [`Disk::lost_half`] looks for it after a power cut. Returns how long the file was:
    /// an earlier half may have been saved.
    ///
    /// IMPORTANT: nothing may be synced here. A sync of any file would also save what the node has not synced.
    pub fn write_unsynced(&self) -> io::Result<usize> {
        let mut file = File::options().append(true).open(self.witness())?;
        let before = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        file.write_all(&[b'u'; Self::HALF])?;
        Ok(before)
    }

    /// Whether the node has synced anything since the witness had `before` bytes: a sync saves all that was written before it.
    pub fn was_synced_since(&self, before: usize) -> Result<bool> {
        let found = fs::metadata(self.witness()).context("the synced half is gone")?;
        Ok(found.len() > before as u64)
    }

    const HALF: usize = 8192;

    fn witness(&self) -> PathBuf {
        self.mounted_at.join("witness")
    }

    /// What the disk has of the witness after a power cut: the synced half, and what of the last one the node has saved by a sync
    /// at that moment, behind the `before` bytes.
    pub fn lost_half(&self, before: usize) -> Result<&'static str> {
        let bytes = fs::read(self.witness()).context("the synced half is gone")?;
        let synced = bytes.iter().take_while(|byte| **byte == b's').count();
        ensure!(
            synced == Self::HALF,
            "{synced} bytes of {} synced ones are there",
            Self::HALF
        );
        match bytes.len().wrapping_sub(before) {
            0 => Ok("what was synced is there, and what was not is gone"),
            1..=Self::HALF => Ok(
                "what was synced is there, also what a sync of the node has saved at the last moment",
            ),
            some => bail!(
                "{some} bytes survived of {} that were not synced",
                Self::HALF
            ),
        }
    }

    /// The bytes that are used, and those of the whole file system.
    pub fn usage(&self) -> Result<(u64, u64)> {
        let stat = rustix::fs::statvfs(&self.mounted_at)?;
        let size = stat.f_blocks * stat.f_frsize;
        Ok((size - stat.f_bavail * stat.f_frsize, size))
    }

    /// Resizes a file beside the node's data, so that the disk is [`Disk::full_percent`] full.
    pub fn adjust_ballast(&self) -> Result<()> {
        let path = self.mounted_at.join("ballast");
        let file = File::options().create(true).append(true).open(path)?;
        let (length, (used, size)) = (file.metadata()?.len(), self.usage()?);
        let wanted = (length + size * self.full_percent / 100).saturating_sub(used);
        if wanted == length {
            return Ok(());
        }

        if wanted < length {
            file.set_len(wanted)?;
        } else {
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, wanted)?;
        }
        file.sync_all().context("cannot sync the ballast")
    }

    /// Takes all room that is left.
    pub fn fill(&self) -> Result<()> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.filler())?;
        loop {
            let free = rustix::fs::statvfs(&self.mounted_at)?;
            let free = free.f_bavail * free.f_frsize;
            if free == 0 {
                return Ok(());
            }
            let length = file.metadata()?.len();
            // The blocks that list the filler's own blocks need some room too.
            let more = (free / 2).max(4096);
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), length, more) {
                Ok(()) => {}
                Err(rustix::io::Errno::NOSPC) => return Ok(()),
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
    }

    fn filler(&self) -> PathBuf {
        self.mounted_at.join("filler")
    }

    /// Removes the filler for good: after a power cut it would be there again, and nobody would remove it.
    pub fn make_room(&self) -> Result<()> {
        fs::remove_file(self.filler()).context("cannot remove the filler")?;
        let directory = File::open(&self.mounted_at)?;
        directory.sync_all().context("cannot sync the disk")
    }
}
