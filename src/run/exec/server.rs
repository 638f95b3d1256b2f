//! The side of `run`: admits commands while its program runs, and ends them with it.

use std::{
    io::{self, IoSlice},
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustix::{
    fs::{MemfdFlags, memfd_create},
    net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg},
    process::{Pid, geteuid},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    runtime::Handle,
    sync::watch,
};

use super::Answer;
use crate::{
    client::lease::Tenure,
    env::{
        fs::{self, File},
        task::{self, JoinSet},
        time,
    },
    run::{
        Host, Run, Status, Variables,
        gate::Gate,
        guard::{self, GuardPipe},
        health::{Obstacle, SAY_AFTER},
        processes,
    },
};

const COMMANDS_MAX: usize = 64;
/// How long a handover waits for commands to die. Only a guard that somebody has stopped, or a process of another user, takes so long.
const ENDED_WITHIN: Duration = Duration::from_secs(5);
const LISTEN_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// The program beside which commands run.
#[derive(Debug, Clone)]
pub(in crate::run) struct Turn {
    pub(in crate::run) guard: Option<Pid>,
    /// Then there is no program, and only `exec --stopped` is admitted.
    pub(in crate::run) is_maintenance: bool,
    pub(in crate::run) gate: Gate,
    pub(in crate::run) tenure: Tenure,
}

/// Counts the commands of `exec --stopped`: each has a receiver while it waits or runs.
#[derive(Debug, Clone, Default)]
pub(in crate::run) struct Maintenance(watch::Sender<()>);

impl Maintenance {
    pub(in crate::run) fn is_wanted(&self) -> bool {
        !self.0.is_closed()
    }
}

/// Listens until it is dropped.
pub(in crate::run) struct Commands {
    server: Arc<Server>,
    _listening: JoinSet<()>,
}

struct Server {
    /// Each command has a receiver until it is gone.
    turn: watch::Sender<Option<Turn>>,
    status: Arc<Status>,
    maintenance: Maintenance,
    renewals: Handle,
    guard_flags: Vec<String>,
    variables: Variables,
}

impl Commands {
    pub(in crate::run) fn listen(run: &Run, host: &Host, directory: &Path) -> Self {
        let server = Arc::new(Server {
            turn: watch::Sender::default(),
            status: host.status.clone(),
            maintenance: Maintenance::default(),
            renewals: host.renewals.1.clone(),
            guard_flags: guard::time_flags(run),
            variables: run.variables.clone(),
        });
        let mut listening = JoinSet::new();
        listening.spawn(server.clone().listen(directory.to_owned()));
        Self {
            server,
            _listening: listening,
        }
    }

    pub(in crate::run) fn maintenance(&self) -> &Maintenance {
        &self.server.maintenance
    }

    pub(in crate::run) fn admit(&self, turn: Turn) {
        self.server.turn.send_replace(Some(turn));
    }

    /// Kills all commands, and waits until they are gone.
    pub(in crate::run) async fn end(&self) {
        self.server.turn.send_replace(None);
        self.server.turn.closed().await;
    }
}

impl Server {
    async fn listen(self: Arc<Self>, directory: PathBuf) {
        let bind = || {
            let listener =
                std::os::unix::net::UnixListener::bind_addr(&super::address(&directory)?)?;
            listener.set_nonblocking(true)?;
            UnixListener::from_std(listener)
        };
        let (mut obstacle, mut commands) = (Obstacle::default(), JoinSet::new());
        loop {
            let error = match bind() {
                Ok(listener) => self.accept(&listener, &mut commands).await,
                Err(error) => error,
            };
            obstacle.note(
                Some(format!(
                    "`dos-cluster exec` cannot reach this process: {error}"
                )),
                SAY_AFTER,
            );
            time::sleep(LISTEN_AGAIN_AFTER).await;
        }
    }

    /// The error of a command's task concerns only its caller, who sees the connection close.
    async fn accept(
        self: &Arc<Self>,
        listener: &UnixListener,
        commands: &mut JoinSet<io::Result<()>>,
    ) -> io::Error {
        loop {
            let caller = match listener.accept().await {
                Ok((caller, _)) => caller,
                Err(error) => return error,
            };
            while commands.try_join_next().is_some() {}
            if commands.len() < COMMANDS_MAX {
                commands.spawn(self.clone().attend(caller));
            } else {
                answer(
                    &caller,
                    &Answer::Refused(format!("{COMMANDS_MAX} commands are running there already")),
                    &[],
                )
                .ok();
            }
        }
    }

    /// The variables may be longer than what a socket takes at once.
    fn variables_file(&self) -> io::Result<File> {
        let file = File::from(memfd_create("variables", MemfdFlags::CLOEXEC)?);
        fs::write_all_at(&file, &serde_json::to_vec(&self.variables.all())?, 0)?;
        Ok(file)
    }

    async fn attend(self: Arc<Self>, mut caller: UnixStream) -> io::Result<()> {
        let (caller_uid, own) = (caller.peer_cred()?.uid(), geteuid().as_raw());
        let denied =
            Answer::Refused("only root and the program's user may run commands there".into());
        // Root's program may have any user, and a standby cannot know which.
        if own != 0 && ![0, own].contains(&caller_uid) {
            return answer(&caller, &denied, &[]);
        }
        let mut turns = self.turn.subscribe();
        let turn = turns.borrow_and_update().clone();
        let place = match turn.as_ref().is_some_and(|it| it.is_maintenance) {
            true => Some("the worker is stopped".into()),
            false => self.status.elsewhere(),
        };
        let Some(turn) = turn.filter(|it| !it.is_maintenance) else {
            drop(turns);
            answer(
                &caller,
                &place.map_or(Answer::Starting, Answer::Elsewhere),
                &[],
            )?;
            time::timeout(ENDED_WITHIN, caller.read_u8())
                .await
                .map_err(io::Error::other)??;
            return match [0, own].contains(&caller_uid) {
                true => self.attend_stopped(caller).await,
                false => answer(&caller, &denied, &[]),
            };
        };
        let Some((uid, gid)) =
            task::blocking(move || processes::user_of_program(turn.guard?)).await
        else {
            return answer(&caller, &Answer::Starting, &[]);
        };
        if ![0, own, uid].contains(&caller_uid) {
            return answer(&caller, &denied, &[]);
        }
        self.run_command(caller, (turn, turns), (uid, gid)).await
    }

    /// Has the files mounted as long as the command waits or runs.
    async fn attend_stopped(&self, mut caller: UnixStream) -> io::Result<()> {
        let _wanted = self.maintenance.0.subscribe();
        loop {
            // The end of a turn waits for all receivers, so none is kept during the pause.
            let turns = self.turn.subscribe();
            let turn = turns.borrow().clone();
            match turn {
                Some(turn) if turn.is_maintenance => {
                    let user = (geteuid().as_raw(), rustix::process::getegid().as_raw());
                    return self.run_command(caller, (turn, turns), user).await;
                }
                Some(_) => return answer(&caller, &Answer::Starting, &[]),
                None => drop(turns),
            }
            // The caller closes the connection when it gives up.
            if time::timeout(Duration::from_millis(50), caller.read_u8())
                .await
                .is_ok()
            {
                return Ok(());
            }
        }
    }

    async fn run_command(
        &self,
        mut caller: UnixStream,
        (turn, mut turns): (Turn, watch::Receiver<Option<Turn>>),
        (uid, gid): (u32, u32),
    ) -> io::Result<()> {
        if turn.gate.is_frozen() {
            return answer(
                &caller,
                &Answer::Refused("the program is frozen, because its lease has run out".into()),
                &[],
            );
        }
        let (mut pipe, reader) = GuardPipe::open(turn.tenure, &self.renewals)?;
        if geteuid().is_root() {
            // The guard opens it anew, through /proc.
            std::os::unix::fs::fchown(&reader, Some(uid), None)?;
        }
        let guard_flags = self.guard_flags.clone();
        answer(
            &caller,
            &Answer::Go {
                uid,
                gid,
                guard_flags,
            },
            &[reader.as_fd(), self.variables_file()?.as_fd()],
        )?;
        drop(reader);
        let finished = async {
            while let Ok(signal) = caller.read_u8().await {
                pipe.signal(signal.into());
            }
            // The command is still there if `exec` was killed.
            pipe.expire();
            turn.gate.pass().await?;
            caller.write_u8(0).await
        };
        let finished = tokio::select! {
            biased;
            _ = turns.changed() => Ok(()),
            finished = finished => finished,
        };
        let gone = async {
            while pipe.expire() {
                time::sleep(Duration::from_millis(5)).await;
            }
        };
        if time::timeout(ENDED_WITHIN, gone).await.is_err() {
            tracing::warn!("a command of `dos-cluster exec` cannot be killed, and is left behind");
        }
        finished
    }
}

/// The buffer of a new connection takes the whole answer.
fn answer(caller: &UnixStream, answer: &Answer, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let line = serde_json::to_string(answer)? + "\n";
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut attached = SendAncillaryBuffer::new(&mut space);
    attached.push(SendAncillaryMessage::ScmRights(files));
    sendmsg(
        caller,
        &[IoSlice::new(line.as_bytes())],
        &mut attached,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}
