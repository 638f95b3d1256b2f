//! Reads this node's copy of one stored journal, part by part. Scrubs and repairs both do that.

use crate::{
    domain::{JournalId, Offset, OffsetRange},
    env::{
        task,
        time::{self, Duration},
    },
    raft::StateView,
    rules::history::{RangeSet, StoredRange},
    storage::StorageError,
};

/// Most bytes that are read at a time.
pub(super) const PART_BYTES: usize = 4 << 20;
/// The pause before a part is read again that has changed during the read.
const CHANGED_PAUSE: Duration = Duration::from_millis(100);

/// The result of checking one part.
pub(super) enum Checked {
    /// These bytes are intact.
    Intact(OffsetRange),
    /// The chunk or the hole that begins `at` this offset lacks the first of the `needed` bytes.
    Corrupt { at: Offset, needed: StoredRange },
    /// Nothing more is needed of the journal.
    End,
}

/// What a journal and its history needed at one moment. To work that out takes long with much
/// history, and applying waits meanwhile. So it is done again only at the end, or if a read fails.
#[derive(Default)]
pub(super) struct Needed {
    bytes: RangeSet,
    cuts: u64,
    installs: u64,
}

impl Needed {
    fn now(view: &StateView, journal: JournalId) -> Self {
        let installs = view.installs();
        let state = view.read();
        let named = state.named_journal(journal);
        named.map_or_else(Self::default, |named| Self {
            bytes: state.needs(named).bytes,
            cuts: named.cuts,
            installs,
        })
    }
}

/// Reads the next bytes that the journal or its history needs. `known` is kept from one part of a
/// journal to the next.
pub(super) async fn next_part(
    view: &StateView,
    journal: JournalId,
    from: Offset,
    known: &mut Needed,
) -> Result<Checked, StorageError> {
    if known.bytes.next(journal, from).is_none() {
        *known = Needed::now(view, journal);
    }
    while let Some(range) = known.bytes.next(journal, from) {
        view.stored().await?;

        let store = view.store().clone();
        let at =
            match task::blocking(move || store.read(journal, range.offsets(), PART_BYTES)).await {
                Ok(chunks) => {
                    let bytes = chunks.iter().map(|chunk| chunk.data.len()).sum();
                    let to = range.from.advance(bytes).unwrap_or(range.to);
                    return Ok(Checked::Intact(OffsetRange {
                        from: range.from,
                        to,
                    }));
                }
                Err(StorageError::JournalDamaged { at, .. }) => at,
                Err(error) => return Err(error),
            };

        // Otherwise the bytes were cut, released or replaced meanwhile.
        let before = std::mem::replace(known, Needed::now(view, journal));
        if (known.installs, known.cuts) == (before.installs, before.cuts)
            && known.installs.is_multiple_of(2)
            && let Some(needed) = known.bytes.next(journal, at)
            && needed.from <= range.from.max(at)
        {
            return Ok(Checked::Corrupt { at, needed });
        }
        time::sleep(CHANGED_PAUSE).await;
    }
    Ok(Checked::End)
}

/// Removes corrupt chunks that nothing needs. They would still spoil each snapshot and backup.
pub(super) async fn discard_unneeded(
    view: &StateView,
    journal: JournalId,
) -> Result<(), StorageError> {
    let gaps = {
        let state = view.read();
        let found = state
            .named_journal(journal)
            .zip(state.journal_by_id(journal));
        found.map(|(named, stored)| state.needs(named).bytes.gaps(journal, stored.tail))
    };
    view.stored().await?;

    for gap in gaps.into_iter().flatten() {
        let store = view.store().clone();
        task::blocking(move || store.discard_corrupt(journal, gap.offsets())).await?;
    }
    Ok(())
}
