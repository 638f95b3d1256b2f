//! Every set of broken links among five nodes, one after the other: where some node reaches a majority, there is a leader within
//! seconds, whoever led before. Sets that differ only in the names of the followers count as one.

use std::{cell::RefCell, rc::Rc, time::Duration};

use dos_cluster::{
    client::{Client, ClientOptions},
    domain::WorkerRef,
};
use dos_jepsen::nodes::NodeClient;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use turmoil::Sim;

use crate::{
    plan::{Plan, address},
    recorder::Shared,
    run::{build, serve},
};

const FIVE: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// From the cut to the first write that is acknowledged.
const WRITTEN_WITHIN: Duration = Duration::from_secs(10);
/// From the repair until all nodes have the same log, and a leader.
const HEALED_WITHIN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

/// Places of two nodes in a list that begins with the leader.
type Link = (usize, usize);

/// All links, in the order of a mask's bits.
fn links() -> impl Iterator<Item = Link> + Clone {
    (0..FIVE.len()).flat_map(|one| (one + 1..FIVE.len()).map(move |other| (one, other)))
}

fn broken(mask: u32) -> Vec<Link> {
    let links = links().enumerate();
    let broken = links.filter(|(bit, _)| mask & (1 << bit) != 0);
    broken.map(|(_, link)| link).collect()
}

/// The same set with other followers in the places 1 to 4.
fn renamed(mask: u32, names: &[usize]) -> u32 {
    let of = |(one, other): Link| {
        let (one, other) = (names[one], names[other]);
        let link = (one.min(other), one.max(other));
        links().position(|known| known == link).expect("a link")
    };
    broken(mask).into_iter().map(|link| 1 << of(link)).sum()
}

fn permutations(rest: Vec<usize>) -> Vec<Vec<usize>> {
    if rest.is_empty() {
        return vec![Vec::new()];
    }
    let first = |at: usize| {
        let mut rest = rest.clone();
        let first = rest.remove(at);
        permutations(rest).into_iter().map(move |mut then| {
            then.insert(0, first);
            then
        })
    };
    (0..rest.len()).flat_map(first).collect()
}

/// One set of each kind.
fn sets() -> Vec<u32> {
    let names: Vec<Vec<usize>> = permutations((1..FIVE.len()).collect())
        .into_iter()
        .map(|followers| [&[0], &followers[..]].concat())
        .collect();
    let is_first = |mask: &u32| names.iter().all(|names| renamed(*mask, names) >= *mask);
    (0..1 << links().count()).filter(is_first).collect()
}

fn some_node_reaches_a_majority(mask: u32) -> bool {
    let broken = broken(mask);
    let cut_off = |node: usize| {
        broken
            .iter()
            .filter(|(one, other)| *one == node || *other == node)
            .count()
    };
    (0..FIVE.len()).any(|node| FIVE.len() - cut_off(node) > FIVE.len() / 2)
}

/// The links that are to be broken, by the names of their ends.
type Wanted = Rc<RefCell<Vec<(&'static str, &'static str)>>>;

/// Runs all sets.
pub fn simulate(plan: &Plan, recorder: &Shared) -> turmoil::Result {
    let mut sim = build(plan);
    for node in FIVE {
        let (plan, recorder) = (plan.clone(), recorder.clone());
        sim.host(node, move || serve(plan.clone(), recorder.clone(), node));
    }
    let wanted = Wanted::default();
    sim.client("admin", try_all(recorder.clone(), wanted.clone()));
    let mut cut = Vec::new();
    loop {
        recorder.now.set(sim.elapsed());
        if sim.step()? {
            return Ok(());
        }
        let now = wanted.borrow();
        if *now != cut {
            change(&mut sim, &cut, &now);
            cut.clone_from(&now);
        }
    }
}

fn change(sim: &mut Sim<'_>, before: &[(&str, &str)], now: &[(&str, &str)]) {
    for (one, other) in before {
        sim.repair(*one, *other);
    }
    for (one, other) in now {
        sim.partition(*one, *other);
    }
}

async fn try_all(recorder: Shared, wanted: Wanted) -> turmoil::Result {
    let addresses = FIVE.map(address);
    let mut options = ClientOptions::new(addresses.clone());
    options.timeout = HEALED_WITHIN;
    let client = Client::new(options)?;
    client.init(&addresses).await?;
    for mask in sets() {
        let leader = agreed(&recorder).await?;
        let followers = FIVE.into_iter().filter(|node| *node != leader);
        let nodes: Vec<_> = std::iter::once(leader).chain(followers).collect();
        let links = broken(mask).into_iter();
        *wanted.borrow_mut() = links
            .map(|(one, other)| (nodes[one], nodes[other]))
            .collect();
        let began = recorder.elapsed();
        if some_node_reaches_a_majority(mask) {
            let worker = format!("job/w{mask}").parse()?;
            if timeout(WRITTEN_WITHIN, write_anywhere(&worker))
                .await
                .is_err()
            {
                recorder.violation(format!(
                    "nothing is written within {WRITTEN_WITHIN:?} while these are cut, of which {leader} led: {:?}",
                    wanted.borrow()
                ));
            }
            let took = recorder.elapsed().saturating_sub(began);
            let took = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
            let mut report = recorder.report.borrow_mut();
            report.acknowledged += 1;
            report.recovery_millis = report.recovery_millis.max(took);
        }
        wanted.borrow_mut().clear();
    }
    Ok(())
}

/// Returns once a write is acknowledged by way of some node. The others may wait for a leader that nobody hears.
async fn write_anywhere(worker: &WorkerRef) {
    let mut tries = JoinSet::new();
    for node in FIVE {
        let client = Client::new(ClientOptions::new([address(node)])).expect("an address");
        let worker = worker.clone();
        tries.spawn_local(async move {
            while client.open_worker(&worker, None).await.is_err() {
                sleep(POLL).await;
            }
        });
    }
    tries.join_next().await;
}

/// Waits until all nodes have applied the same log and name the same leader.
async fn agreed(recorder: &Shared) -> Result<&'static str, String> {
    let mut client = NodeClient::default();
    let deadline = recorder.elapsed() + HEALED_WITHIN;
    loop {
        let mut seen = Vec::new();
        for node in FIVE {
            let status = client.status(&address(node)).await;
            let status = status.map_err(|error| error.to_string());
            seen.push(status.map(|status| (status.leader_id, status.applied_index)));
        }
        let leader = seen[0].as_ref().ok().and_then(|(leader, _)| {
            let place = usize::try_from(*leader).ok()?.checked_sub(1)?;
            FIVE.get(place)
        });
        if let Some(leader) = leader
            && seen.windows(2).all(|pair| pair[0] == pair[1])
        {
            return Ok(leader);
        }
        if recorder.elapsed() > deadline {
            return Err(format!(
                "the nodes do not agree within {HEALED_WITHIN:?} after the repair: {seen:?}"
            ));
        }
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_one_set_of_each_kind() {
        assert_eq!(sets().len(), 90, "rooted graphs of five nodes");
        assert!(some_node_reaches_a_majority(0));
        assert!(!some_node_reaches_a_majority((1 << 10) - 1));
        // The leader and three followers reach only the fourth.
        let star = links().enumerate().filter(|(_, (_, other))| *other != 4);
        let star = star.map(|(bit, _)| 1 << bit).sum();
        assert!(some_node_reaches_a_majority(star));
    }
}
