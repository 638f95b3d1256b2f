//! Restores the [volume](crate::client::volume) of a worker of `run` as it is, for a host that goes on with it.

use std::path::Path;

use crate::{
    client::{
        Client, ClientError,
        beginning::Hold,
        identity::{FOLDED_FILE, IDENTITY_FILE, Provenance, this_boot},
        restore::{
            folds,
            options::{OnProgress, Restore, RestoreOptions},
            space,
            staging::Staging,
            strategy::{Found, Goal, Strategy},
        },
        volume::format,
    },
    domain::{Epoch, Offset, TakenOver},
    env::fs,
    volume::LocalVolume,
};

/// Replaces the volume at `given.to`, without syncing it. Only after a takeover is an incomplete end cut off in the cluster, too. The
/// result keeps the later records in the cluster.
pub(in crate::volume) async fn restore_volume(
    client: &Client,
    given: &RestoreOptions,
    taken: Option<&mut TakenOver>,
    on_progress: OnProgress<'_>,
) -> Result<Hold, ClientError> {
    let journal = given.worker.journal(format::journal_name());
    let cluster = client.cluster_id();

    let options = &RestoreOptions {
        endpoint: None,
        native: true,
        ..given.clone()
    };

    let mut restore = Restore::new(client, given.clone(), on_progress).await?;
    let found = Found::find(client, options, Goal::Host).await?;
    let mut unfenced = None;
    let written = taken.is_some();
    let taken = match taken {
        Some(taken) => taken,
        None => unfenced.insert(restore.without_takeover(&found).await?),
    };
    taken.journals.retain(|name, _| format::is_volume(name));
    let tail = folds::foldable(taken).map_or(Offset::ZERO, |(_, tail)| tail);
    let hold = client.with_beginning(tail).hold(journal.clone());
    let (needed, mut strategy) = (found.needed(), found.strategy);
    let place = strategy.staging();
    let (staging, _) = Staging::resume(&place, Epoch(0))?;
    // The exact check may read the whole journal, which the size that the servers have measured mostly spares.
    let history = client
        .stat_worker(&given.worker)
        .await?
        .and_then(|it| it.history);
    let (files, need) = (
        history.map_or(0, |it| it.files_bytes),
        strategy.need(options, &needed),
    );
    let free = fs::available_bytes(&place.parent)
        .map_err(|e| ClientError::local("check the free space in", &place.parent, e))?
        + need.fetched;
    if free < files && options.to.exists() {
        return Err(space::refusal(&place.parent, free, files));
    }
    if files == 0 || free < files + space::BUFFER_BYTES {
        space::check(client, &place.parent, &[need]).await?;
    }
    restore.remake(&mut strategy, &staging, taken).await?;
    let Strategy::Volume(volume) = strategy else {
        unreachable!("a host gets a volume");
    };
    let id = found.answer.journals.iter().find(|it| {
        it.journal
            .as_ref()
            .is_some_and(|it| it.journal == format::JOURNAL)
    });
    let mut provenance =
        Provenance::of_volume(client, &options.worker, id.map_or(0, |it| it.id)).await?;
    // IMPORTANT: the old copy may be newer than a cluster that was restored meanwhile.
    if client.cluster_id() != cluster {
        return Err(ClientError::JournalCut {
            journal: journal.clone(),
        });
    }
    (provenance.cluster, provenance.written) = (cluster, written.then_some(taken.epoch));
    // Not on another thread, which would go on after this is cancelled.
    LocalVolume::note_restored(&staging.files())?;
    volume
        .native
        .add_journals(options, &staging, taken, &provenance, this_boot())?;
    replace(&staging, &options.to).map(|()| hold)
}

/// Puts the staged volume into place; the old one is removed with the staging directory.
fn replace(staging: &Staging, volume: &Path) -> Result<(), ClientError> {
    let replace = || {
        // IMPORTANT: after a power loss these two must be whole, to show that the rest is not.
        for name in [IDENTITY_FILE, FOLDED_FILE] {
            let path = staging.files().join(name);
            if fs::exists(&path)? {
                fs::open(&path)?.sync_all()?;
            }
        }
        if fs::exists(volume)? {
            fs::rename(volume, &staging.journals().join("replaced"))?;
        }
        fs::rename(&staging.files(), volume)
    };
    replace().map_err(|e| ClientError::local("replace", volume, e))
}

pub(in crate::volume) fn lacks_space(error: &ClientError) -> bool {
    matches!(error, ClientError::NoRoom { .. })
        || matches!(error, ClientError::Local { source, .. } if fs::is_full(source))
}
