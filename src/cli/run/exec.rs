//! `dos-cluster exec`.

use std::{ffi::OsString, path::PathBuf};

use anyhow::Context as _;
use clap::Args;

use crate::{
    client::Effect,
    console::{Context, Exit, Failure, cannot, output::plain, signals},
    run::{
        Signals,
        exec::{self, Executed},
    },
};

/// Run a command in the directory of a running program
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster exec --dir /srv/shop -- sqlite3 db
  dos-cluster exec --dir /srv/shop --if-holder -- /opt/shop/send-invoices   # in every crontab

The command runs on this host, in DIR, as the program's user. Only root and that user may do this. `exec` exits with the command's code
once all that it has written is durable. The command is frozen and killed with the program.

Exit code 4 if the command was killed with the program, or this host is not the holder.")]
pub(in crate::cli) struct Exec {
    /// The directory that `run` was given
    #[arg(long)]
    dir: PathBuf,
    /// Do nothing, and exit with 0, if this host is not the holder
    #[arg(long)]
    if_holder: bool,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Exec {
    /// Returns the command's exit code.
    pub(in crate::cli) fn run(self, context: &Context) -> Result<u8, Failure> {
        let signals = Signals::install(signals::ignored()).context("cannot listen for signals")?;
        let interrupt = signals.interrupt();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let executed = runtime
            .context("cannot start the runtime")?
            .block_on(exec::execute(
                &self.dir,
                &self.command,
                context.timeout,
                signals,
            ));
        let dir = self.dir.display();
        match executed.map_err(|error| cannot("run a command in", &self.dir, &error))? {
            Executed::Exited(code) | Executed::Interrupted(code) => {
                interrupt.pass_up(code);
                Ok(code)
            }
            Executed::Elsewhere(_) if self.if_holder => Ok(0),
            Executed::Elsewhere(why) | Executed::Refused(why) => {
                Err(Failure::refused(format!("cannot run a command in {dir}: {}", plain(&why))))
            }
            Executed::Killed => Err(Failure {
                effect: Some(Effect::Unknown),
                ..Failure::new(Exit::Refused, format!("the command in {dir} was ended with the program, or its last writes are not known to be durable"))
                    .try_next("read the output of `run` on this host")
            }),
        }
    }
}
