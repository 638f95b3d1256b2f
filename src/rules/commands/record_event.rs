//! Adds the [events](crate::rules::events) that no other command shows, or dates.

use super::Outcome;
use crate::{
    domain::{
        NodeId, WorkerId,
        wire::{CodecError, required},
    },
    pb::{self, Event, EventCause as Cause, EventKind as Kind, record_event::News},
    rules::{State, StoreChange, state::ClusterRecord},
};

/// Lists a change of the leader or the members, or the beginning or end of a condition. Only the leader proposes it. Safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordEvent {
    pub(crate) at_unix_ms: u64,
    pub(crate) news: News,
}

impl State {
    pub(in crate::rules) fn record_event(
        &mut self,
        it: &RecordEvent,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        let now = it.at_unix_ms;
        let mut listed = self.listed_members();
        match &it.news {
            News::Condition(condition) => {
                self.list_condition(condition, now, changes);
                return Outcome::Recorded;
            }
            News::Silence(silence) => {
                self.list_silence(WorkerId(silence.worker), silence.revision, changes);
                return Outcome::Recorded;
            }
            News::Leadership(new) if listed.leadership.as_ref().map(|it| it.id) != Some(new.id) => {
                let last = listed.leadership.replace(new.clone());
                self.add_event(leader_event(last.map(|it| it.node_id), new, now), changes);
            }
            News::Leadership(_) | News::Members(_) => {}
        }

        let members = Vec::from_iter(self.members.keys().map(|it| it.0));
        let before = std::mem::replace(&mut listed.members, members.clone());
        let joined = members.iter().filter(|it| !before.contains(it));
        let removed = before.iter().filter(|it| !members.contains(it));
        // The first members have formed the cluster.
        let changed = joined
            .filter(|_| !before.is_empty())
            .map(|it| (it, Cause::Joined))
            .chain(removed.map(|it| (it, Cause::Removed)));
        for (node, cause) in changed {
            let to = NodeId(*node).to_string();
            let event = Event::new(Kind::Member, cause, now);
            self.add_event(Event { to, ..event }, changes);
        }

        let id = ClusterRecord::LISTED_MEMBERS;
        self.put_cluster_record(id, ClusterRecord::ListedMembers(listed));
        changes.push(StoreChange::Job(id));
        Outcome::Recorded
    }

    /// Whether the events lack a change of the members.
    pub(crate) fn has_unlisted_members(&self) -> bool {
        let members = self.members.keys().map(|it| it.0);
        !members.eq(self.listed_members().members)
    }

    fn listed_members(&self) -> pb::ListedMembers {
        match self.cluster_record(ClusterRecord::LISTED_MEMBERS) {
            Some(ClusterRecord::ListedMembers(listed)) => listed.clone(),
            _ => pb::ListedMembers::default(),
        }
    }

    fn list_condition(&mut self, it: &pb::Condition, now: u64, changes: &mut Vec<StoreChange>) {
        let (subject, is_same) = ((it.job.as_str(), ""), |kind| kind == it.kind());
        if it.cause() == Cause::Unspecified {
            self.end_outages(subject, is_same, now, changes);
        } else if self.ongoing(subject, is_same).is_none() {
            let event = Event {
                job: it.job.clone(),
                detail: it.detail.clone(),
                numbers: it.numbers.clone(),
                ..Event::new(it.kind(), it.cause(), now)
            };
            self.add_event(event.with_outage_from(now), changes);
        }
    }
}

fn leader_event(last: Option<u64>, new: &pb::Leadership, now: u64) -> Event {
    let cause = match new.silent_ms {
        _ if !new.handover.is_empty() => Cause::HandedOver,
        None => Cause::ServersStarted,
        Some(_) if last == Some(new.node_id) => Cause::MajorityLost,
        Some(_) => Cause::LeaderLost,
    };
    let event = Event {
        detail: new.handover.clone(),
        from: last.map(|it| NodeId(it).to_string()).unwrap_or_default(),
        to: NodeId(new.node_id).to_string(),
        ..Event::new(Kind::Leader, cause, now)
    };
    match new.silent_ms.filter(|_| cause != Cause::HandedOver) {
        Some(ms) => event.with_outage_from(now.saturating_sub(ms)).until(now),
        None => event,
    }
}

impl From<RecordEvent> for pb::RecordEvent {
    fn from(it: RecordEvent) -> Self {
        Self {
            at_unix_ms: it.at_unix_ms,
            news: Some(it.news),
        }
    }
}

impl TryFrom<pb::RecordEvent> for RecordEvent {
    type Error = CodecError;
    fn try_from(it: pb::RecordEvent) -> Result<Self, CodecError> {
        Ok(Self {
            at_unix_ms: it.at_unix_ms,
            news: required("news", it.news)?,
        })
    }
}
