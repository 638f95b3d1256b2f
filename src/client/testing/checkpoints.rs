//! Checkpoints of the fake cluster.

use tonic::{Request, Response, Status};

use super::{Answers, Node, bad_request, rejected};
use crate::{
    codec::wire,
    domain::{JournalId, Offset},
    pb,
    rules::{Checkpoint, Command, Outcome},
};

#[tonic::async_trait]
impl pb::checkpoints_server::Checkpoints for Node {
    type ScanStream = Answers<pb::ListCheckpointsResponse>;

    async fn scan(
        &self,
        request: Request<pb::ListCheckpointsRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        Ok(self.list(request).await?.map(super::one_part))
    }

    async fn commit(
        &self,
        request: Request<pb::CommitCheckpoint>,
    ) -> Result<Response<pb::CheckpointCommitted>, Status> {
        match self
            .command(request.into_inner(), Command::CommitCheckpoint)
            .await?
        {
            Outcome::CheckpointCommitted { log_index } => {
                Ok(Response::new(pb::CheckpointCommitted { log_index }))
            }
            other => panic!("{other:?}"),
        }
    }

    async fn list(
        &self,
        request: Request<pb::ListCheckpointsRequest>,
    ) -> Result<Response<pb::ListCheckpointsResponse>, Status> {
        let wanted = request.into_inner();
        let shared = self.shared();
        let owners = shared.state.workers().filter(|worker| {
            let name = &worker.name;
            name.job.as_str() == wanted.job
                && (wanted.worker.is_empty() || name.worker.as_str() == wanted.worker)
        });
        let ids = owners.flat_map(|owner| {
            let named = |(journal, offset): (&JournalId, &Offset)| {
                Some(pb::NamedOffset {
                    journal: shared.state.journal_by_id(*journal)?.name.to_string(),
                    offset: offset.0,
                })
            };
            let stat = |checkpoint: &Checkpoint| pb::CheckpointStat {
                worker: Some(wire::worker_to_pb(&owner.name)),
                id: Some(wire::checkpoint_id_to_pb(checkpoint.id)),
                offsets: checkpoint.offsets.iter().filter_map(named).collect(),
                ..pb::CheckpointStat::default()
            };
            owner.checkpoints.values().map(stat).collect::<Vec<_>>()
        });
        Ok(Response::new(pb::ListCheckpointsResponse {
            checkpoints: ids.collect(),
            applied_index: shared.log_index,
            stale: false,
        }))
    }

    async fn line(
        &self,
        _: Request<pb::LineRequest>,
    ) -> Result<Response<pb::LineResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    /// Answers at once, and names nobody.
    async fn await_line(
        &self,
        request: Request<pb::AwaitLineRequest>,
    ) -> Result<Response<pb::AwaitLineResponse>, Status> {
        let request = request.into_inner();
        let job = wire::job_from_pb(&request.job).map_err(bad_request)?;
        let id = wire::checkpoint_id_from_pb(request.id).map_err(bad_request)?;
        let shared = self.shared();
        let line = shared.state.job_checkpoints(&job).map_err(rejected)?.line();
        Ok(Response::new(pb::AwaitLineResponse {
            reached: line.is_some_and(|line| line.id >= id),
            ..pb::AwaitLineResponse::default()
        }))
    }
}
