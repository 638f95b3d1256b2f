//! Brings newer commands and rules into force.

use super::Outcome;
use crate::{
    domain::{ClusterVersion, Epoch, NodeId, wire::CodecError},
    pb,
    rules::{State, StoreChange},
};

/// Raises the cluster to a version, unless the members are no longer those that were asked whether they know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaiseVersion {
    /// The version.
    pub to: ClusterVersion,
    /// The members that know it, in order.
    pub members: Vec<NodeId>,
    /// How many epochs are left out from here on. Only the logs of clusters that were restored
    /// before there was [`FencePast`](super::FencePast) have it set.
    pub skip_epochs: u64,
}

impl State {
    pub(in crate::rules) fn raise_version(
        &mut self,
        raise: &RaiseVersion,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        if self.members.keys().eq(&raise.members) {
            if self.counters.version < ClusterVersion::RETENTION
                && raise.to >= ClusterVersion::RETENTION
            {
                self.keep_all_checkpoints(changes);
            }
            let had_histories = self.counters.version >= ClusterVersion::HISTORY;
            self.counters.version = self.counters.version.max(raise.to);
            if !had_histories {
                self.adopt_stores(changes);
            }
            if self.records_rollbacks() {
                self.adopt_removed_lines(changes);
            }
            if self.records_kinds() {
                for job in Vec::from_iter(self.jobs.keys().cloned()) {
                    self.derive_kinds(&job, changes);
                }
            }
            if raise.skip_epochs > 0 {
                if self.has_bookmarks() {
                    self.abandon_rewinds(changes);
                }
                let given = self.workers.values().map(|worker| worker.epoch.0);
                let newest = given.max().unwrap_or(0).max(self.counters.first_epoch.0);
                self.counters.first_epoch = Epoch(newest.saturating_add(raise.skip_epochs));
            }
        }
        Outcome::VersionInForce(self.counters.version)
    }
}

/// IMPORTANT: a node that went on without knowing the rules would decide otherwise than the others.
fn version_from_pb(version: u32) -> Result<ClusterVersion, CodecError> {
    let version = ClusterVersion(version);
    if version > ClusterVersion::NEWEST {
        return Err(CodecError::field(
            "version",
            format!(
                "the cluster has version {version}, and this dos-cluster supports only versions \
                 up to {}: install a newer release",
                ClusterVersion::NEWEST
            ),
        ));
    }
    Ok(version)
}

impl From<RaiseVersion> for pb::RaiseVersion {
    fn from(raise: RaiseVersion) -> Self {
        Self {
            to: raise.to.0,
            members: raise.members.into_iter().map(|node| node.0).collect(),
            skip_epochs: raise.skip_epochs,
        }
    }
}

impl TryFrom<pb::RaiseVersion> for RaiseVersion {
    type Error = CodecError;
    fn try_from(raise: pb::RaiseVersion) -> Result<Self, CodecError> {
        Ok(Self {
            to: version_from_pb(raise.to)?,
            members: raise.members.into_iter().map(NodeId).collect(),
            skip_epochs: raise.skip_epochs,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn a_recovered_cluster_gives_no_epoch_that_the_lost_members_may_have_given() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.take_over("j/a", RestorePoint::Latest);
        let members = [member(1, 1, "a")];
        bench.state.apply_membership(1, &members, &mut Vec::new());
        let skip = |node| {
            Command::RaiseVersion(RaiseVersion {
                to: ClusterVersion::NEWEST,
                members: vec![NodeId(node)],
                skip_epochs: 100,
            })
        };
        let epoch =
            |bench: &Bench, name: &str| bench.state.worker(&name.parse().unwrap()).unwrap().epoch;
        bench.accept(&skip(2));
        assert_eq!(
            bench.state.counters().first_epoch,
            Epoch(1),
            "another cluster's"
        );
        bench.accept(&skip(1));
        assert_eq!(epoch(&bench, "j/a"), Epoch(2), "who works goes on");
        bench.take_over("j/a", RestorePoint::Latest);
        assert_eq!(epoch(&bench, "j/a"), Epoch(102));
        bench.open_worker("j/b");
        assert_eq!(epoch(&bench, "j/b"), Epoch(102));
        bench.accept(&skip(1));
        bench.take_over("j/a", RestorePoint::Latest);
        assert_eq!(epoch(&bench, "j/a"), Epoch(202));
    }
}
