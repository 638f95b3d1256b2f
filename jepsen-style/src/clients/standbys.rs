//! A program under `dos-cluster run --standby` on two hosts, whose disks hang, are cut off and are damaged, and whose `run` is paused.
//!
//! It is the program of [`mounted`](super::mounted). Both hosts print to one pipe, which shows programs that overlap.

use std::{
    cell::Cell,
    fs::{self, File},
    io::{self, PipeWriter, Write},
    os::unix::fs::FileExt,
    path::PathBuf,
    process::Stdio,
    rc::Rc,
    time::Duration,
};

use anyhow::{Context, Result};
use dos_jepsen::{
    Event,
    dice::Dice,
    files::FileEvent,
    workload::{Load, files},
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::unix::pipe,
    process::{Child, Command},
    task::spawn_blocking,
    time::{Instant, sleep},
};

use super::{Clients, mounted::place};
use crate::{hosts::disk::Disk, shell::sh};

pub(super) const NAME: &str = "m2";
const ALIVE: &str = "alive";
/// How often a `run` that has exited is started again, as by a service manager.
const RESTART_EVERY: Duration = Duration::from_millis(200);
/// A byte in the slot of the top directory.
const IN_THE_TABLE: u64 = 64 + 10;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Hangs,
    IsCutOff,
    IsCutOffInARepair,
    FlipsABit,
    LosesAFile,
}

struct Host {
    disk: Disk,
    run: Option<Child>,
}

struct Pair {
    clients: Rc<Clients>,
    job: String,
    dice: Dice,
    hosts: Vec<Host>,
    output: PipeWriter,
}

/// Has a thread of the program print that it runs. That needs no file, so only the guard can stop it.
pub(super) fn show_life() -> io::Result<()> {
    let life = dos_cluster::internals::env::rng::u64();
    let print = move || {
        loop {
            println!("{ALIVE} {life}");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    std::thread::Builder::new().spawn(print).map(drop)
}

/// Works until the round drains, and a last program has shown its files.
pub(super) async fn run(clients: Rc<Clients>, load: Load) -> Result<()> {
    let (job, (input, output)) = (files::job(&load.job, NAME), io::pipe()?);
    let mut hosts = Vec::new();
    for name in ["a", "b"].map(|host| format!("{job}-{host}")) {
        let (image, path) = (clients.dir.join(format!("{name}.disk")), place().join(name));
        let disk = spawn_blocking(|| Disk::make_ordinary(image, path)).await??;
        hosts.push(Host { disk, run: None });
    }
    let pair = Pair {
        clients,
        job,
        dice: load.dice(NAME),
        hosts,
        output,
    };
    let starts = Cell::new(0);
    let record = async {
        let mut lines = BufReader::new(pipe::Receiver::from_owned_fd(input.into())?).lines();
        let (mut lives, mut have_overlapped) = (Vec::new(), false);
        while let Some(line) = lines.next_line().await? {
            if line.starts_with(ALIVE) && lives.last() != Some(&line) {
                if !lives.contains(&line) {
                    lives.push(line.clone());
                } else if !std::mem::replace(&mut have_overlapped, true) {
                    let what =
                        format!("a program of {NAME} has run after the start of its successor");
                    load.run.push(Event::Broken { what });
                }
            }
            // The last line of a program may be cut.
            if let Ok(event) = serde_json::from_str(&line) {
                starts.set(starts.get() + u64::from(matches!(event, FileEvent::Restored { .. })));
                load.run.push_files(event);
            }
        }
        anyhow::Ok(())
    };
    tokio::try_join!(record, pair.play(&load, &starts)).map(drop)
}

impl Pair {
    async fn play(mut self, load: &Load, starts: &Cell<u64>) -> Result<()> {
        while !load.drains() {
            let calm = self.dice.millis(1_000, 6_000);
            self.keep_running(calm, || load.drains()).await?;
            if self.dice.percent(60) {
                self.pause_holder(load, starts).await?;
            }
            let fault = [
                Fault::Hangs,
                Fault::IsCutOff,
                Fault::IsCutOffInARepair,
                Fault::FlipsABit,
                Fault::LosesAFile,
            ][self.pick(5)];
            let host = self.pick(2);
            self.make(fault, host, load).await?;
        }
        for host in &mut self.hosts {
            host.kill().await?;
        }
        let before = starts.get();
        self.keep_running(Duration::from_hours(1), || starts.get() > before)
            .await?;
        for mut host in self.hosts {
            host.kill().await?;
            host.on_disk(Disk::remove).await?;
        }
        Ok(())
    }

    /// Stops the holder's `run` until the other host's program has run for a moment, if that comes soon.
    async fn pause_holder(&mut self, load: &Load, starts: &Cell<u64>) -> Result<()> {
        // The mount hides the store.
        let Some(at) = self
            .hosts
            .iter()
            .position(|it| !it.dir().join(".dos").exists())
        else {
            return Ok(());
        };
        self.clients
            .log(NAME)?
            .write_all(b"fault: the holder's run is paused\n")?;
        let (before, time) = (starts.get(), self.dice.millis(2_000, 15_000));
        self.hosts[at].signal(Signal::STOP)?;
        let kept = self
            .keep_running(time, || load.drains() || starts.get() > before)
            .await;
        sleep(RESTART_EVERY).await;
        self.hosts[at].signal(Signal::CONT).and(kept)
    }

    fn pick(&mut self, count: usize) -> usize {
        usize::try_from(self.dice.number() % count as u64).unwrap_or(0)
    }

    async fn make(&mut self, fault: Fault, at: usize, load: &Load) -> Result<()> {
        let store = self.hosts[at].dir().join(".dos/store");
        // The mount hides the store.
        let is_standby = store.exists();
        let role = if is_standby { "standby" } else { "holder" };
        let line = format!("fault: the disk of the {role} {fault:?}\n");
        self.clients.log(NAME)?.write_all(line.as_bytes())?;
        match fault {
            Fault::Hangs => {
                self.hosts[at].on_disk(Disk::freeze).await?;
                let time = self.dice.millis(500, 7_000);
                let kept = self.keep_running(time, || load.drains()).await;
                self.hosts[at].on_disk(Disk::thaw).await?;
                kept
            }
            Fault::IsCutOff => self.hosts[at].lose_power(cut_off).await,
            Fault::IsCutOffInARepair => {
                self.hosts[at].lose_power(cut_off).await?;
                self.hosts[at].run = Some(self.start(at)?);
                self.hosts[at].lose_power(cut_off_in_repair).await?;
                if store.join("repairing").exists() {
                    self.clients
                        .log(NAME)?
                        .write_all(b"fault: a repair was interrupted\n")?;
                }
                Ok(())
            }
            Fault::FlipsABit => {
                if !is_standby {
                    self.hosts[at].kill().await?;
                }
                // The table may not be there yet, or be hidden again.
                if let Ok(table) = File::options()
                    .read(true)
                    .write(true)
                    .open(store.join("inodes"))
                {
                    let mut byte = [0];
                    table.read_at(&mut byte, IN_THE_TABLE)?;
                    table.write_all_at(&[byte[0] ^ 1], IN_THE_TABLE)?;
                }
                Ok(())
            }
            // Not under a live `run`: the loss of a file that a program has open is noticed by nothing.
            Fault::LosesAFile => {
                self.hosts[at].kill().await?;
                let files: Vec<_> = fs::read_dir(store.join("data"))
                    .into_iter()
                    .flatten()
                    .flatten()
                    .collect();
                let lost = files.get(self.pick(files.len().max(1)));
                Ok(lost.map_or(Ok(()), |file| fs::remove_file(file.path()))?)
            }
        }
    }

    /// Starts each `run` that has exited, for so long or until something is true.
    async fn keep_running(&mut self, time: Duration, ends: impl Fn() -> bool) -> Result<()> {
        let until = Instant::now() + time;
        while Instant::now() < until && !ends() {
            for at in 0..self.hosts.len() {
                let run = self.hosts[at].run.as_mut();
                if run
                    .map(Child::try_wait)
                    .transpose()?
                    .is_none_or(|ended| ended.is_some())
                {
                    self.hosts[at].run = Some(self.start(at)?);
                }
            }
            sleep(RESTART_EVERY).await;
        }
        Ok(())
    }

    fn start(&self, at: usize) -> Result<Child> {
        let (clients, dir) = (&self.clients, self.hosts[at].dir());
        Command::new(&clients.program)
            .args(["run", "--endpoints", &clients.endpoints(), "--standby"])
            .args(["--job", &self.job, "--worker", NAME, "--dir"])
            .arg(&dir)
            .args([
                "--lease",
                "2s",
                "--disk-timeout",
                "2s",
                "--verify-every",
                "2s",
                "--fold-from",
                "20000",
                "--",
            ])
            .arg(std::env::current_exe()?)
            .args(["mounted", NAME])
            .arg(dir)
            .envs(clients.planted_bug.iter().map(|bug| ("PLANTED_BUG", bug)))
            .stdin(Stdio::null())
            .stdout(self.output.try_clone()?)
            .stderr(clients.log(NAME)?)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start `dos-cluster run`")
    }
}

impl Host {
    fn dir(&self) -> PathBuf {
        self.disk.path().join("dir")
    }

    /// The other clients share this thread, and must not wait for a disk.
    async fn on_disk(&self, work: fn(&Disk) -> Result<()>) -> Result<()> {
        let disk = self.disk.clone();
        spawn_blocking(move || work(&disk)).await?
    }

    async fn lose_power(&mut self, cut: fn(&Disk) -> Result<()>) -> Result<()> {
        self.on_disk(cut).await?;
        self.kill().await?;
        self.on_disk(|disk| disk.unmount().and_then(|()| disk.mount()))
            .await
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self
            .run
            .as_ref()
            .and_then(|run| Pid::from_raw(run.id()?.cast_signed()));
        Ok(pid.map_or(Ok(()), |pid| kill_process(pid, signal))?)
    }

    async fn kill(&mut self) -> Result<()> {
        if let Some(mut run) = self.run.take() {
            run.kill().await?;
        }
        // Only a holder leaves a mount.
        let _ = sh(&format!("umount --lazy {}", self.dir().display()));
        Ok(())
    }
}

/// Cuts a disk off when the journal has reached it and the files have not, as write-back may leave it.
fn cut_off(disk: &Disk) -> Result<()> {
    let switch = disk.power_switch()?;
    // A mount namespace shows what the mount of `run` hides. The journal may not be there yet.
    let script = "umount --lazy $0; sync $0/.dos/store/dos-run.store";
    let mut sync = std::process::Command::new("unshare");
    sync.args(["--mount", "sh", "-c", script])
        .arg(disk.path().join("dir"))
        .stderr(Stdio::null())
        .status()?;
    switch.cut()
}

/// Cuts a disk off at some moment of its next repair, or after a while if the cluster serves none.
fn cut_off_in_repair(disk: &Disk) -> Result<()> {
    let switch = disk.power_switch()?;
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until && !disk.path().join("dir/.dos/store/repairing").exists() {
        std::thread::sleep(Duration::from_millis(1));
    }
    std::thread::sleep(Duration::from_millis(
        dos_cluster::internals::env::rng::u64() % 40,
    ));
    switch.cut()
}
