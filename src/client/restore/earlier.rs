//! Restores a copy of the files that a worker of `run` had at some time.

use super::{OnProgress, RestoreOptions, RestoreReport, rehearsal::while_cut, strategy::Found};
use crate::{
    client::{Client, ClientError, history::When, volume::format},
    domain::Offset,
};

/// Which earlier files are wanted of a worker of `run`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Earlier {
    pub(crate) when: When,
    /// As for [`Client::locate`].
    pub(crate) until_unix_ms: Option<u64>,
}

impl Client {
    /// Restores the files at `options.point`, or `earlier` ones: then it also returns the time of their last change.
    ///
    /// # Errors
    /// As [`Client::copy_files`] and [`Client::locate`].
    pub(crate) async fn restore_copy(
        &self,
        options: RestoreOptions,
        earlier: Option<Earlier>,
        on_progress: OnProgress<'_>,
    ) -> Result<(RestoreReport, Option<u64>), ClientError> {
        let Some(mut earlier) = earlier else {
            return Ok((self.copy_files(options, on_progress).await?, None));
        };
        // Every attempt means the same time.
        let located = self.locate(&options.worker, earlier.when, earlier.until_unix_ms);
        earlier.when = When::At(located.await?.asked_unix_ms);
        while_cut(|| {
            Box::pin(async {
                let (found, unix_ms) = self.find_earlier(&options, earlier).await?;
                Ok((
                    self.copy_found(options.clone(), found, on_progress).await?,
                    unix_ms,
                ))
            })
        })
        .await
    }

    async fn find_earlier(
        &self,
        options: &RestoreOptions,
        earlier: Earlier,
    ) -> Result<(Found, Option<u64>), ClientError> {
        let (worker, name) = (&options.worker, format::journal_name());
        let located = self
            .locate(worker, earlier.when, earlier.until_unix_ms)
            .await?;
        let mut found = Found::find(&self.with_beginning(located.offset), options).await?;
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
        Ok((found, Some(located.unix_ms)))
    }
}
