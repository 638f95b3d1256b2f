//! Finds where the upload of a journal goes on: at the end of its newest chain, or in a new one.

use super::{plan::End, segment::OpenChain, transfer::Stop, uploader::ChainUploader};
use crate::{
    backup::archive::{
        chain::{Chain, ChainId, DAMAGED, REMOVED},
        format::{Base, Gap, Header, PART_BYTES, Segment},
    },
    domain::{Offset, WorkerRef},
};

impl ChainUploader {
    pub(super) async fn resume(&self) -> Result<OpenChain, Stop> {
        let name = self.shared.volumes.name(self.id).ok_or(Stop::Changed)?;
        let mut chain = self.newest_chain(&name).await?;
        let mut open = loop {
            if let Some(open) = self.open(&chain).await? {
                break open;
            }
            tracing::warn!(worker = %name, chain = %chain.id, "the chain cannot be read, or differs from the journal, so the worker is uploaded again");
            chain = Chain::new(&self.shared.archive, chain.id.next());
        };
        if open.end.segment.is_none() {
            open.end.header = self.first_header(&name, &chain.id).await?;
        }
        Ok(open)
    }

    async fn newest_chain(&self, name: &WorkerRef) -> Result<Chain, Stop> {
        let archive = &self.shared.archive;
        let known = self.known.clone().unwrap_or_else(|| ChainId {
            worker: archive.id_of(name),
            cluster: self.shared.volumes.cluster(),
            journal: self.id,
            attempt: 0,
        });
        let mut listed = self.shared.chains.subscribe();
        let listed = listed
            .wait_for(Option::is_some)
            .await
            .map_err(|_| Stop::Changed)?;
        let chains = listed.iter().flat_map(|it| &it.chains);
        let own =
            chains.filter(|it| is_same_journal(&it.id, &known) && it.id.attempt >= known.attempt);
        let newest = own.max_by_key(|it| it.id.attempt).cloned();
        Ok(newest.unwrap_or_else(|| Chain::new(archive, known)))
    }

    /// The header that a new chain starts from. It has a gap if the journal was archived before.
    async fn first_header(&self, name: &WorkerRef, new: &ChainId) -> Result<Header, Stop> {
        let _memory = self.shared.limits.request(PART_BYTES).await;
        let mut last_ms = None;
        let mut lost_from_ms = 0;
        for chain in self.shared.archive.chains(Some(name)).await? {
            let head = match chain.head().await {
                Err(error) if error.is_unreadable() => {
                    last_ms = last_ms.max(chain.newest().await?.first().map(|it| it.0.last_date.0));
                    None
                }
                head => head?,
            };
            let Some(head) = head else { continue };
            last_ms = last_ms.max(Some(head.segment.last_date.0.max(head.header.since_ms)));
            if chain.id.next() == *new {
                lost_from_ms = head.header.span.unix_ms;
            }
        }
        let was_archived = self.shared.receipt.covers(new.cluster, self.id).await
            || new.attempt > 0
            || self.progress.lock().newest.is_some();
        let now = self.shared.volumes.now();
        // The chain counts from the first change that the worker's other chains lack.
        let since_ms = self.with(|_, _, history| {
            let mut times = history
                .marks
                .within(Offset::ZERO, Offset(u64::MAX))
                .map(|it| it.unix_ms);
            last_ms.map_or(0, |last| {
                times.find(|it| *it > last).unwrap_or(now.max(last + 1))
            })
        })?;
        Ok(Header {
            worker: name.to_string(),
            since_ms,
            gap: was_archived.then_some(Gap {
                from_ms: lost_from_ms,
                to_ms: now,
            }),
            ..Header::default()
        })
    }

    /// `None` if the chain cannot be continued.
    async fn open(&self, chain: &Chain) -> Result<Option<OpenChain>, Stop> {
        if chain.is_given_up() || chain.has_note(REMOVED) {
            return Ok(None);
        }
        let turn = self.shared.limits.request(0).await;
        let last = chain.newest().await?.first().map(|it| it.0);
        let bases = chain.bases().await?;
        // The chain may have what a later leader has committed.
        self.shared.volumes.confirm().await.ok_or(Stop::Changed)?;
        drop(turn);
        let cuts = self.with(|_, journal, _| journal.end_cuts())?;
        let end = match last {
            Some(last) => self.end_at(chain, last, bases).await?,
            None => bases.is_empty().then(End::default),
        };
        Ok(end.map(|end| OpenChain::new(chain.clone(), end, cuts)))
    }

    /// `None` if the last segment cannot be read, differs from the journal, or has lost its base.
    async fn end_at(
        &self,
        chain: &Chain,
        last: Segment,
        bases: Vec<Base>,
    ) -> Result<Option<End>, Stop> {
        let _memory = self.shared.limits.request(last.inline_bytes()).await;
        let header = match chain.segment(last).await {
            Err(error) if error.is_unreadable() => {
                tracing::warn!(%error, "the chain cannot be read from the archive");
                return Ok(None);
            }
            read => Header {
                marks: Vec::new(),
                ..read?.0
            },
        };
        let from = Offset(header.end_from);
        let view = self.with(|state, journal, history| {
            (history.kept_from(journal) <= from).then(|| state.view(journal, from).journal)
        })?;
        let is_same = match view {
            Some(view) => {
                view.tail >= last.to
                    && self.shared.checksum(&view, from.0..last.to.0).await? == header.end_crc
            }
            None => self.with(|_, journal, _| journal.tail >= last.to)?,
        };
        let bases = bases.into_iter().chain([Base::default()]);
        let base = bases
            .filter(|it| it.at >= header.span.position() && it.valid_from <= last.to)
            .max();
        if base.is_none() && header.based_since.is_some() {
            chain.note(DAMAGED).await?;
            return Ok(None);
        }
        Ok(is_same.then_some(End {
            segment: Some(last),
            is_base_new: header.based_since.is_none(),
            header,
            base,
        }))
    }
}

fn is_same_journal(one: &ChainId, other: &ChainId) -> bool {
    one.worker == other.worker && one.cluster == other.cluster && one.journal == other.journal
}
