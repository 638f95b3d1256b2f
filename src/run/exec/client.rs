//! The side of `exec`: finds the directory's `run`, becomes the program's user, and runs the command.

use std::{
    collections::BTreeMap,
    ffi::{CString, OsString},
    io::{self, ErrorKind, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
    time::Duration,
};

use nix::unistd::{self, User};
use rustix::{
    net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg},
    process::{geteuid, getpid, set_child_subreaper},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::UnixStream,
    process::Command,
};

use super::Answer;
use crate::{
    client::{restore::mounts, volume::format::RUN_DIR},
    env::{fs, time},
    run::{APP_VARIABLE, Signals, guard, processes, with_app},
};

const ASK_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// What has become of a command.
#[derive(Debug)]
pub(crate) enum Executed {
    /// All that it has written is durable.
    Exited(u8),
    /// It was not started, because this host is not the holder. The text says who is.
    Elsewhere(String),
    Refused(String),
    /// The program has ended before the command, or before its writes were durable.
    Killed,
    /// A signal has ended a wait of `exec` itself; with the exit code.
    Interrupted(u8),
}

/// Runs a command in the mount. Waits for a program that is being started, `within` that time.
pub(crate) async fn execute(
    dir: &Path,
    command: &[OsString],
    (within, may_be_stopped): (Duration, bool),
    mut signals: Signals,
) -> io::Result<Executed> {
    // A slash at the end would make this enter the mount, which refuses all other users, and root too.
    let dir = fs::canonicalize(&std::path::absolute(dir)?.components().collect::<PathBuf>())?;
    let admitted = tokio::select! {
        admitted = time::timeout(within, ask(&dir, command, may_be_stopped)) => admitted,
        code = signals.stop() => return Ok(Executed::Interrupted(code)),
    };
    let (mut run, mut guard) = match admitted {
        Ok(admitted) => match admitted? {
            Ok(started) => started,
            Err(not_started) => return Ok(not_started),
        },
        Err(_) if may_be_stopped => return Ok(Executed::Refused("this host did not get the \
            worker's lease and files in time; run `dos-cluster worker stop` first, or raise \
            --timeout".into())),
        Err(_) => return Ok(Executed::Refused("this host's `run` does not answer, or has not started its program yet; raise --timeout to wait for it".into())),
    };
    let status = loop {
        tokio::select! {
            status = guard.child.wait() => break status?,
            signal = signals.next() => if let (Ok(number), false) = (signal.number.try_into(), signal.is_typed) {
                // If `run` is gone, the guard kills the command.
                run.write_u8(number).await.ok();
            },
        }
    };
    processes::end_descendants(&guard.others).await;
    let Some(code) = guard::code_of(status) else {
        return Ok(Executed::Killed);
    };
    let durable = async {
        run.shutdown().await?;
        run.read_u8().await
    };
    Ok(tokio::select! {
        biased;
        durable = durable => durable.map_or(Executed::Killed, |_| Executed::Exited(code)),
        code = signals.insist() => Executed::Interrupted(code),
    })
}

struct Guard {
    child: tokio::process::Child,
    /// Processes that are not the command's: a shell that became `exec` may have left children.
    others: Vec<rustix::process::Pid>,
}

/// Starts the command if `run` admits it.
async fn ask(
    dir: &Path,
    command: &[OsString],
    may_be_stopped: bool,
) -> io::Result<Result<(UnixStream, Guard), Executed>> {
    let refused = |why: &str| Ok(Err(Executed::Refused(why.into())));
    loop {
        let mut mounted_by = mounts::user_of_run_at(dir);
        let owner = match mounted_by
            .map_or_else(|| fs::metadata(dir.join(RUN_DIR)).map(|it| it.uid()), Ok)
        {
            Err(_) if mounts::user_of_run_at(dir).is_some() => continue,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return refused("it is not the --dir of a `dos-cluster run`");
            }
            owner => owner?,
        };
        let run = match std::os::unix::net::UnixStream::connect_addr(&super::address(dir)?) {
            Err(error) if error.kind() != ErrorKind::ConnectionRefused => return Err(error),
            Err(_) if mounted_by.is_some() => {
                return refused(
                    "the `run` that mounted this directory was killed, or is in another network namespace",
                );
            }
            Err(_) => {
                let why = "no `dos-cluster run` uses it at the moment";
                return Ok(Err(Executed::Elsewhere(why.into())));
            }
            Ok(run) => run,
        };
        run.set_nonblocking(true)?;
        let mut run = UnixStream::from_std(run)?;
        let peer = run.peer_cred()?;
        if ![0, owner].contains(&peer.uid()) {
            return refused(&format!(
                "the process that listens on the socket of `run` is not trusted: it belongs to \
                 user {}, who is neither root nor the user of that `run`",
                peer.uid()
            ));
        }
        let mut answer = run.async_io(Interest::READABLE, || receive(&run)).await?;
        if may_be_stopped && matches!(answer.0, Answer::Elsewhere(_)) {
            run.write_u8(0).await?;
            answer = run.async_io(Interest::READABLE, || receive(&run)).await?;
            mounted_by = mounts::user_of_run_at(dir);
        }
        match answer {
            (
                Answer::Go {
                    uid,
                    gid,
                    guard_flags,
                },
                files,
            ) if mounted_by.is_some() => {
                // IMPORTANT: only root may choose who root's command runs as.
                let user = match peer.uid() {
                    0 => (uid, gid),
                    _ => (peer.uid(), peer.gid()),
                };
                return Ok(Ok((run, start(dir, command, user, guard_flags, files)?)));
            }
            (Answer::Elsewhere(place), _) => return Ok(Err(Executed::Elsewhere(place))),
            (Answer::Refused(why), _) => return refused(&why),
            (Answer::Go { .. }, _) if mounts::user_of_run_at(dir).is_none() => {
                return refused("the `run` that uses this directory is in another mount namespace");
            }
            (Answer::Go { .. } | Answer::Starting, _) => {}
        }
        time::sleep(ASK_AGAIN_AFTER).await;
    }
}

fn receive(run: &UnixStream) -> io::Result<(Answer, Vec<OwnedFd>)> {
    let (mut line, mut space) = (
        [0; 4096],
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))],
    );
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        run,
        &mut [IoSliceMut::new(&mut line)],
        &mut attached,
        RecvFlags::empty(),
    )?;
    let files = attached.drain().find_map(|it| match it {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors.collect()),
        _ => None,
    });
    let answer = serde_json::from_slice(&line[..received.bytes]);
    Ok((
        answer.map_err(|_| {
            io::Error::other(
                "`dos-cluster run` closed the connection, or is of a different release than this \
                 command",
            )
        })?,
        files.unwrap_or_default(),
    ))
}

fn start(
    dir: &Path,
    command: &[OsString],
    (uid, gid): (u32, u32),
    mut flags: Vec<String>,
    files: Vec<OwnedFd>,
) -> io::Result<Guard> {
    let mut files = files.into_iter();
    let pipe = files
        .next()
        .ok_or_else(|| io::Error::other("the answer of `dos-cluster run` lacks the pipe that is needed to supervise the command"))?;
    let variables = files.next().ok_or_else(|| {
        io::Error::other("the answer of `dos-cluster run` lacks the program's environment")
    })?;
    let variables: Vec<(String, String)> =
        serde_json::from_reader(io::BufReader::new(fs::File::from(variables)))?;
    let variables = BTreeMap::from_iter(variables);
    let command: Vec<_> = match variables.get(APP_VARIABLE) {
        Some(app) => command.iter().map(|it| with_app(it, app)).collect(),
        None => command.into(),
    };
    flags.push(format!("--pipe={}", pipe.as_raw_fd()));
    let mut guard = Command::from(guard::command(&flags, &command));
    if geteuid().is_root() && uid != 0 {
        match User::from_uid(uid.into())? {
            Some(user) => {
                guard
                    .env("HOME", &user.dir)
                    .env("USER", &user.name)
                    .env("LOGNAME", &user.name);
                unistd::initgroups(&CString::new(user.name)?, gid.into())?;
            }
            None => unistd::setgroups(&[])?,
        }
        unistd::setgid(gid.into())?;
        unistd::setuid(uid.into())?;
    }
    set_child_subreaper(Some(getpid()))?;
    Ok(Guard {
        others: processes::descendants(&[]),
        child: guard
            .envs(variables)
            .current_dir(dir)
            .env("PWD", dir)
            .spawn()?,
    })
}
