//! Restores a copy of the files that a worker of `run` had at some time.

use std::path::PathBuf;

use crate::{
    client::{
        Client, ClientError,
        restore::{
            OnProgress, RestoreOptions, RestoreReport,
            rehearsal::while_cut,
            strategy::{Found, Goal},
        },
        volume::format,
    },
    codec::wire::metadata::Background,
    domain::Offset,
    volume::history::{Located, When},
};

/// Which earlier files are wanted of a worker of `run`.
#[derive(Debug, Clone)]
pub(crate) struct Earlier {
    pub(crate) when: When,
    /// As for [`Client::locate`].
    pub(crate) until_unix_ms: Option<u64>,
    /// Whether the nearest earlier state will do if the one of that time is not known.
    pub(crate) nearest: bool,
}

impl Client {
    /// Restores the files at `options.point`, or `earlier` ones: then it also returns which those are. Of a worker of `run` it can
    /// restore `only` some paths.
    ///
    /// # Errors
    /// As [`Client::copy_files`] and [`Client::locate`].
    pub(crate) async fn restore_copy(
        &self,
        options: RestoreOptions,
        (mut earlier, only): (Option<Earlier>, &[PathBuf]),
        on_progress: OnProgress<'_>,
    ) -> Result<(RestoreReport, Option<Located>), ClientError> {
        if let Some(earlier) = &mut earlier {
            // Every attempt means the same time.
            earlier.when = self
                .locate(&options.worker, &earlier.when, earlier.until_unix_ms)
                .await?
                .asked;
        }

        let client = self.reading_in(Some(Background::Copy));
        while_cut(|| {
            Box::pin(async {
                let goal = Goal::Copy(only);
                let (found, located) = match &earlier {
                    Some(earlier) => client.find_earlier(&options, earlier, goal).await?,
                    None => (Found::find(&client, &options, goal).await?, None),
                };
                Ok((
                    client
                        .copy_found(options.clone(), found, on_progress)
                        .await?,
                    located,
                ))
            })
        })
        .await
    }

    async fn find_earlier(
        &self,
        options: &RestoreOptions,
        earlier: &Earlier,
        goal: Goal<'_>,
    ) -> Result<(Found, Option<Located>), ClientError> {
        let (worker, name) = (&options.worker, format::journal_name());
        let located = self
            .locate(worker, &earlier.when, earlier.until_unix_ms)
            .await?;
        if !earlier.nearest {
            located.require_exact(format!("copy the files of worker {worker}"))?;
        }
        let mut found = Found::find(&self.with_beginning(located.offset), options, goal).await?;
        let is_as_located = found.answer.journals.iter().any(|stat| {
            let is_volume = stat
                .journal
                .as_ref()
                .is_some_and(|it| it.journal == format::JOURNAL);
            is_volume
                && stat.end_cuts() == located.cuts
                && (stat.own_from()..=Offset(stat.tail)).contains(&located.offset)
        });
        if !is_as_located {
            let journal = worker.journal(name);
            return Err(ClientError::JournalCut { journal });
        }
        for journal in found.journals.iter_mut().filter(|it| it.name == name) {
            journal.cut_at = Some(located.offset);
        }
        Ok((found, Some(located)))
    }
}
