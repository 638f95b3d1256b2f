//! What there may be very many of: lists that are longer than one answer.

use std::collections::BTreeMap;

use dos_cluster::{
    client::Floor,
    domain::{CheckpointId, Epoch, JobName, JournalName, Offset, WorkerRef},
    pb::{self, checkpoints_client::CheckpointsClient},
};
use dos_cluster_tests::{TestCluster, phase, raw, raw::RawAppend};

use crate::journal;

/// What one answer holds at most.
const ANSWER_BYTES: usize = 8 << 20;

async fn list(
    address: &str,
    worker: &WorkerRef,
) -> Result<pb::ListCheckpointsResponse, raw::Refusal> {
    let request = pb::ListCheckpointsRequest {
        job: worker.job.to_string(),
        worker: worker.worker.to_string(),
        floor: Some(raw::linearizable()),
    };
    let mut client =
        CheckpointsClient::new(raw::channel(address)).max_decoding_message_size(ANSWER_BYTES);
    let listed = client.list(request).await?;
    Ok(listed.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_longer_than_one_answer_comes_in_parts_and_is_refused_in_one() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let job: JobName = "job".parse().unwrap();
    let (many, few) = (journal("job/many/x").owner, journal("job/few/x").owner);

    phase("checkpoints that cover a hundred journals with long names");
    let mut offsets = BTreeMap::new();
    client.open_worker(&many, None).await.unwrap();
    client.open_worker(&few, None).await.unwrap();
    for number in 0..100 {
        let name: JournalName = format!("{number:0200}").parse().unwrap();
        let journal = many.journal(name.clone());
        let address = cluster.nodes[0].address();
        RawAppend::open(address, &journal, 1, None).await.unwrap();
        offsets.insert(name, Offset(0));
    }
    let commit = async |worker: &WorkerRef, number, offsets| {
        let id = CheckpointId {
            rollback_epoch: 0,
            number,
        };
        let committed = client.commit_checkpoint(worker, Epoch(1), id, offsets);
        committed.await.unwrap();
    };
    let checkpoints = ANSWER_BYTES / (100 * 200) + 1;
    let kept = u32::try_from(checkpoints).unwrap();
    client.set_retention(None, Some(kept), None).await.unwrap();
    for number in 1..=checkpoints {
        commit(&many, number as u64, offsets.clone()).await;
    }
    commit(&few, 1, BTreeMap::new()).await;

    phase("the library and the command line get all of them, in order");
    let listed = client.list_checkpoints(&job, None, Floor::Linearizable);
    let listed = listed.await.unwrap().checkpoints;
    assert_eq!(listed.len(), checkpoints + 1);
    let places = listed.iter().map(|checkpoint| {
        let worker = checkpoint.worker.as_ref().unwrap();
        (worker.worker.clone(), checkpoint.id.unwrap().number)
    });
    assert!(places.is_sorted());
    assert!(listed[1..].iter().all(|found| found.offsets.len() == 100));
    let listed = cluster.cli(&["checkpoint", "list", "job", "-o", "json"]);
    let listed = listed.await.done().json();
    let listed = listed["checkpoints"].as_array().unwrap().len();
    assert_eq!(listed, checkpoints + 1);

    phase("a program that asks for one answer gets it where it fits, and else is told what to do");
    for node in &cluster.nodes {
        let found = list(node.address(), &few).await.unwrap();
        assert_eq!(found.checkpoints.len(), 1);
        let refused = list(node.address(), &many).await.unwrap_err();
        assert!(refused.message.contains("8 MiB"), "{refused:?}");
        assert_eq!(refused.detail.unwrap().code, "list_too_long");
    }
    cluster.finish().await;
}
