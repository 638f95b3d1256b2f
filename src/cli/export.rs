//! `dos-cluster export`.

use std::path::PathBuf;

use clap::Args;

use crate::{
    console::{Context, Exit, Failure, arguments, counted},
    run,
};

/// Copy the files out of a directory of `run`, offline
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  dos-cluster export --dir /srv/shop --to /srv/shop-plain

Gives the files as this host last had them, and leaves the directory as it is. Stop `run` first. `dos-cluster restore` gives the
cluster's files instead. Exit code 4 if the directory was in use when its host or its disk went down.")]
pub(super) struct Export {
    /// The directory that `run` was given
    #[arg(long)]
    dir: PathBuf,
    /// Directory for the files; it must be empty or missing
    #[arg(long, value_name = "DIR", value_parser = arguments::local_path())]
    to: PathBuf,
    /// Export the files even if they may be torn, as after a power cut, or their attributes are corrupt
    #[arg(long)]
    allow_torn: bool,
}

impl Export {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (files, is_intact) = run::export(&self.dir, &self.to, self.allow_torn).await?;
        if !is_intact {
            context.output.warn(
                "warning: the directory was in use when its host or its disk went \
                down, so the files may be corrupt; `dos-cluster restore` gives the cluster's copy",
            );
        }
        let directory = self.to.display().to_string();
        let summary =
            serde_json::json!({ "directory": directory, "files": files, "intact": is_intact });
        context.output.show(&summary, |_| {
            format!("exported {} to {directory}", counted(files, "file"))
        })?;
        Ok(Exit::Done)
    }
}
