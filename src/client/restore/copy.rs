//! Restores a copy of a worker's files: nobody is fenced, and nothing changes in the cluster.

use super::{
    OnProgress, RestoreOptions, RestoreReport,
    options::Restore,
    pipeline::Checked,
    rehearsal::while_cut,
    segmented,
    strategy::{Found, Strategy},
};
use crate::{
    client::{Client, ClientError, history::When, tree},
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
    /// Restores the files at `options.point`, or `earlier` ones: then it also returns the time of their last change. The copy has no
    /// identity, so it cannot be taken for the worker's directory.
    ///
    /// # Errors
    /// As [`Client::restore`] before its takeover, and as [`Client::locate`].
    pub(crate) async fn restore_copy(
        &self,
        options: RestoreOptions,
        mut earlier: Option<Earlier>,
        on_progress: OnProgress<'_>,
    ) -> Result<(RestoreReport, Option<u64>), ClientError> {
        if let Some(earlier) = &mut earlier {
            // Every attempt means the same time.
            let located = self.locate(&options.worker, earlier.when, earlier.until_unix_ms);
            earlier.when = When::At(located.await?.asked_unix_ms);
        }
        while_cut(|| Box::pin(self.copy_once(options.clone(), earlier, on_progress))).await
    }

    async fn copy_once(
        &self,
        options: RestoreOptions,
        earlier: Option<Earlier>,
        on_progress: OnProgress<'_>,
    ) -> Result<(RestoreReport, Option<u64>), ClientError> {
        let (mut found, unix_ms) = match earlier {
            Some(earlier) => self.find_earlier(&options, earlier).await?,
            None => (Found::find(self, &options).await?, None),
        };
        let mut restore = Restore::new(self, options, on_progress).await?;
        let mut taken = restore.without_takeover(&found).await?;
        if let Strategy::Native(native) = &mut found.strategy {
            let worker = &restore.options.worker;
            native.make_plain(segmented::of_library(self, worker, &found.listed).await?);
        }
        let checked = Checked::new(restore, found).await?;
        Checked::rehearse(self, std::slice::from_ref(&checked)).await?;
        Ok((Box::pin(checked.finish_taken(&mut taken)).await?, unix_ms))
    }

    async fn find_earlier(
        &self,
        options: &RestoreOptions,
        earlier: Earlier,
    ) -> Result<(Found, Option<u64>), ClientError> {
        let (worker, name) = (&options.worker, tree::journal_name());
        let located = self
            .locate(worker, earlier.when, earlier.until_unix_ms)
            .await?;
        let mut found = Found::find(&self.with_beginning(located.offset), options).await?;
        let is_as_located = found.answer.journals.iter().any(|stat| {
            let is_store = stat
                .journal
                .as_ref()
                .is_some_and(|it| it.journal == tree::JOURNAL);
            is_store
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
