//! The list of checks. Each looks at the report, and adds facts and steps to its finding; without facts there is none.

use super::{
    Finding, NodeRow, Report,
    Severity::{self, Critical, Note, Warning},
    Step, archive, job_space,
    report::Backups,
    rows::TlsRow,
    words::{counted, latency, span},
};
use crate::{
    domain::ByteSize,
    pb,
    quote::{argument, quoted},
};

type Check = fn(&Report, &mut Finding);

/// Name, severity, title and check, the most urgent first. `docs/monitoring.md` lists the names.
#[rustfmt::skip]
const CHECKS: &[(&str, Severity, &str, Check)] = &[
    ("cluster", Critical, "The cluster does not serve", cluster),
    ("member_down", Warning, "A member is down", member_down),
    ("member_cut_off", Warning, "A member is cut off", member_cut_off),
    ("program_blocked", Warning, "A program under run answers no client", job_space::blocked),
    ("job_held_back", Warning, "A job is held back", job_space::held_back),
    ("job_limit", Warning, "A job is running out of space", job_space::limit),
    ("max_size", Warning, "A program is running out of space", job_space::max_size),
    ("disk_space", Warning, "A disk is short of space", disk_space),
    ("disk_slow", Warning, "A disk is slow", disk_slow),
    ("member_behind", Warning, "A member is behind", member_behind),
    ("node_problem", Warning, "A server reports a problem", node_problem),
    ("certificate_expiry", Warning, "A certificate needs renewal", certificate_expiry),
    ("client_certificate_expiry", Warning, "A client's certificate needs renewal", client_certificate_expiry),
    ("restore_failed", Warning, "A worker cannot be restored", restore_failed),
    ("holder_silent", Warning, "A program under run is gone", holder_silent),
    ("workers_down", Warning, "All workers of a job are gone", workers_down),
    ("rollback_loop", Warning, "A job is rolled back again and again", rollback_loop),
    ("program_failing", Warning, "A program under run keeps failing", program_failing),
    ("files_unused", Warning, "A program under run uses none of its files", files_unused),
    ("rollback_unfinished", Warning, "A rollback has not finished", rollback_unfinished),
    ("hosts_differ", Warning, "The hosts of a program differ", hosts_differ),
    ("max_size_differs", Warning, "The hosts of a program have different limits", job_space::max_size_differs),
    ("standby_lost", Warning, "A program under run has no standby", standby_lost),
    ("history_unbounded", Warning, "A history grows beyond its bound", history_unbounded),
    ("history_dropped", Warning, "Old history was dropped to make room", history_dropped),
    ("savepoint_large", Warning, "A savepoint holds much space", savepoint_large),
    ("worker_late", Warning, "A worker is late", worker_late),
    ("archive_behind", Warning, "The archive is behind", archive::behind),
    ("archive_gap", Warning, "The archive has a gap", archive::gap),
    ("archive_unreadable", Warning, "The archive cannot be restored", archive::unreadable),
    ("archive_unshared", Warning, "The servers do not share the archive", archive::unshared),
    ("archive_second_writer", Warning, "Another cluster writes to the archive", archive::second_writer),
    ("archive_unpruned", Warning, "The archive is not pruned", archive::unpruned),
    ("backup_old", Warning, "The newest backup is old", backup_old),
    ("restore_skipped", Warning, "A restore test was skipped", restore_skipped),
    ("plaintext_clients", Warning, "Clients connect without TLS", plaintext_clients),
    ("not_reachable", Note, "Members", not_reachable),
    ("history_short", Note, "History", history_short),
    ("restores", Note, "Restores", restores),
    ("archive", Note, "Archive", archive::summary),
    ("backups", Note, "Backups", backups),
    ("certificates", Note, "Certificates", certificates),
];

const JOBS: &str = "dos-cluster job list";

/// Runs all checks.
pub(crate) fn findings(report: &Report) -> Vec<Finding> {
    let run = |&(check, severity, title, look): &(_, _, _, Check)| {
        let mut found = Finding {
            check,
            severity,
            title,
            facts: Vec::new(),
            steps: Vec::new(),
        };
        look(report, &mut found);
        (!found.facts.is_empty()).then_some(found)
    };
    CHECKS.iter().filter_map(run).collect()
}

/// The way back when a majority is lost for good.
pub(crate) fn way_back() -> Step {
    Step {
        advice: "if those machines are lost for good, stop a server that is left, and see what a new cluster made of it would have".to_owned(),
        command: Some("dos-cluster recover --dry-run --data-dir DIR".to_owned()),
    }
}

/// Whether `dos-cluster dev` runs the servers, so that systemd knows nothing of them.
fn is_dev(report: &Report) -> bool {
    report.nodes.iter().any(|node| node.is_dev)
}

/// A step that starts a server.
fn start(report: &Report, found: &mut Finding, advice: String) {
    if is_dev(report) {
        found.advise(format!(
            "{advice}: `dos-cluster dev` has printed the command"
        ));
    } else {
        found.command(advice, "sudo systemctl restart dos-cluster");
    }
}

/// A step that shows a server's log.
fn read_log(report: &Report, found: &mut Finding, advice: String) {
    if is_dev(report) {
        found.advise(format!(
            "{advice}: the logs are in the directory of `dos-cluster dev`"
        ));
    } else {
        found.command(advice, "journalctl -u dos-cluster -p warning -n 50");
    }
}

fn cluster(report: &Report, found: &mut Finding) {
    let Some(problem) = &report.problem else {
        return;
    };
    found.fact(problem);
    let waiting = report.nodes.iter().filter(|node| node.state == "waiting");
    let waiting: Vec<_> = waiting.map(|node| node.address.as_str()).collect();
    let foreign: Vec<_> = report
        .foreign
        .iter()
        .map(|node| node.address.as_str())
        .collect();
    if !foreign.is_empty() {
        found.title = "Servers of two clusters answer";
        found.advise(format!("--endpoints without {}", foreign.join(",")));
    } else if report.has_fork {
        found.title = "Members have different histories"; // the problem names both ways out
    } else if report.cluster_id.is_none() && !waiting.is_empty() {
        found.title = "There is no cluster yet";
        found.command(
            "",
            format!("dos-cluster init --nodes {}", quoted(&waiting.join(","))),
        );
        if let [only] = waiting[..] {
            found.advise("for a cluster of several servers, name them all after --nodes");
            found.command(
                "or add it to a cluster",
                format!("dos-cluster --endpoints MEMBER join {}", quoted(only)),
            );
        }
    } else if !report.nodes.iter().any(|node| node.member) {
        found.advise("wait until the server has read its log, or ask another one");
    } else if !report.missing.is_empty() {
        let missing = report.nodes.iter().filter(|it| it.voter && it.is_missing);
        let (wiped, stopped): (Vec<_>, Vec<_>) = missing.partition(|it| it.is_wiped);
        if !stopped.is_empty() {
            let names: Vec<_> = stopped.iter().map(|it| it.named()).collect();
            start(report, found, format!("start {}", names.join(" and ")));
        }
        for node in wiped {
            start(report, found, mount_again(node));
        }

        if report.lacks_majority() {
            found.title = "The cluster has lost its majority";
            found.add(way_back());
        } else if report.takes_no_data {
            found.title = "Writes have stopped";
            found.command("or make room on the full disk", JOBS);
        } else {
            refill_blocks_election(report, found);
        }
    } else if report.takes_no_data {
        found.title = "The cluster is full";
        found.command("", JOBS);
    } else if report.syncs_nothing {
        found.advise(
            "see which disk it is: dos_log_sync_seconds and dos_lag_seconds of each server",
        );
    } else if let Some(moved) = report.moved.first() {
        found.advise(format!(
            "start {moved} again: from there it tells the others where it finds them"
        ));
    } else {
        found.advise("dos-cluster status, in a moment: an election takes about a second");
    }
}

/// Explains why a majority answers and still elects nobody, if a voter has lost entries.
fn refill_blocks_election(report: &Report, found: &mut Finding) {
    let voters = report.nodes.iter().filter(|it| it.voter && it.answers());
    let (emptied, whole): (Vec<_>, Vec<_>) = voters.partition(|it| it.has_lost_entries);
    let Some(emptied) = emptied.first().filter(|_| report.leader.is_none()) else {
        return;
    };
    found.fact(format!(
        "{} votes only for a member that has all the log entries which it has lost, because a missing member may have helped to commit them",
        emptied.named()
    ));

    let best = whole.into_iter().max_by_key(|it| it.last_log_index);
    let name = best.unwrap_or(emptied).name();
    found.add(Step {
        advice: format!("if the missing members are lost for good, stop {name}, and see what a new cluster made of it would have"),
        ..way_back()
    });
}

/// The advice for a member whose server runs, but without its data.
fn mount_again(node: &NodeRow) -> String {
    let name = node.name();
    format!("if the disk of {name} is only unmounted, mount it, and restart the server")
}

/// The nodes that have a problem, each with a sentence about it.
fn problems(report: &Report) -> impl Iterator<Item = (&NodeRow, String)> {
    report.nodes.iter().filter_map(|node| {
        Some((
            node,
            format!("{}: {}", node.named(), node.problem.as_ref()?),
        ))
    })
}

fn member_down(report: &Report, found: &mut Finding) {
    for (node, problem) in problems(report).filter(|(node, _)| node.is_missing) {
        found.fact(problem);
        // Otherwise the first check has the steps, and no member can be removed.
        if report.healthy {
            let name = node.name();
            let advice = if node.is_wiped {
                mount_again(node)
            } else {
                format!("start {name}, on its machine")
            };
            start(report, found, advice);
            found.command(
                "if it is lost for good, remove it, and join an empty server",
                format!("dos-cluster member remove {name}"),
            );
        }
    }
}

fn not_reachable(report: &Report, found: &mut Finding) {
    for (_, problem) in problems(report).filter(|(node, _)| !node.answers() && !node.is_missing) {
        found.fact(problem);
    }
}

/// What the servers say themselves, with their own advice.
fn node_problem(report: &Report, found: &mut Finding) {
    for (_, problem) in problems(report).filter(|(node, _)| node.answers()) {
        found.fact(problem);
    }
    for (node, tls) in secured(report) {
        if let Some(why) = &tls.unusable {
            found.fact(format!("{} {why}", node.named()));
        }
    }
    for warning in &report.warnings {
        found.fact(warning);
    }
}

fn member_cut_off(report: &Report, found: &mut Finding) {
    let others = report
        .nodes
        .iter()
        .filter(|node| report.healthy && node.member && node.problem.is_none());
    for node in others.filter(|node| node.lacks_leader()) {
        found.fact(format!(
            "{} runs, but does not hear the leader",
            node.named()
        ));
        let peer = node.peer_address.as_deref().unwrap_or("its peer port");
        let advice = format!("check that the others reach {peer}, and read the log there");
        read_log(report, found, advice);
    }
}

fn member_behind(report: &Report, found: &mut Finding) {
    for node in report
        .nodes
        .iter()
        .filter(|node| node.behind && !node.is_missing)
    {
        let (name, lag) = (node.name(), node.lag.unwrap_or(0));
        let entries = if lag == 1 { "entry" } else { "entries" };
        let by_entries = format!("is {lag} log {entries} behind the leader");
        let age = span(node.lag_ms.unwrap_or(0) / 1000);
        let by_time = format!("has not stored what was committed {age} ago");
        found.fact(match (node.is_stalled, lag) {
            (false, _) => format!("{} {by_entries}", node.named()),
            (true, 0) => format!("{} {by_time}", node.named()),
            (true, _) => format!("{} {by_entries}, and {by_time}", node.named()),
        });
        found.command(
            "it catches up by itself if its disk and network allow; see whether the lag shrinks",
            "dos-cluster status --watch",
        );
        let advice = format!("if not, look for the cause on the machine of {name}");
        read_log(report, found, advice);
        found.command(
            "to replace the machine, join an empty server, and then",
            format!("dos-cluster member remove {name}"),
        );
    }
}

fn disk_space(report: &Report, found: &mut Finding) {
    for node in &report.nodes {
        let Some(disk) = &node.disk else { continue };
        let Some(warning) = disk.warning() else {
            continue;
        };
        found.fact(format!("{}: {warning}", node.named()));
        if disk.is_filled_by_others() {
            found.advise(format!(
                "first look for other files on the disk of {}: the server's data takes only {}",
                node.name(),
                ByteSize(disk.used_bytes)
            ));
        }
    }
    let is_short = !found.facts.is_empty();
    for stat in report.bookmarks.iter().filter(|_| is_short) {
        let (name, _) = concerned(stat);
        found.fact(format!(
            "bookmarks keep earlier states of {name}: {}",
            stat.why
        ));
        found.command(
            "remove a bookmark that is not needed any more",
            format!("dos-cluster worker bookmark --rm {} NAME", argument(&name)),
        );
    }
    found.command("enlarge the disk, or see what takes the space", JOBS);
    found.command(
        "see what the servers need beside the jobs",
        "dos-cluster status --disk",
    );
    found.command(
        "delete a worker that is not needed any more",
        "dos-cluster worker rm --now JOB/WORKER",
    );
}

fn disk_slow(report: &Report, found: &mut Finding) {
    let is_fit = |node: &&NodeRow| {
        node.state == "follower" && node.member && !node.behind && !node.has_slow_disk()
    };
    for node in report.nodes.iter().filter(|node| node.has_slow_disk()) {
        let took = latency(node.sync_us.unwrap_or(0));
        found.fact(format!("{}: a sync of its log takes {took}", node.named()));
        if node.state == "leader"
            && let Some(other) = report.nodes.iter().find(is_fit)
        {
            found.command(
                "let a member with a fast disk lead",
                format!("dos-cluster leader transfer {}", other.name()),
            );
        }
    }
    found.command(
        "on that machine, see whether the disk is busy or failing",
        "iostat -dx 1",
    );
}

/// The nodes that have a certificate.
fn secured(report: &Report) -> impl Iterator<Item = (&NodeRow, &TlsRow)> {
    report
        .nodes
        .iter()
        .filter_map(|node| Some((node, node.tls.as_ref()?)))
}

fn needs_renewal(tls: &TlsRow, now_unix_ms: u64) -> bool {
    now_unix_ms > tls.renew_unix_ms
}

const RENEW_THROUGH_SSH: &str = "dos-cluster init --ssh HOST,HOST,HOST --upgrade";

fn certificate_expiry(report: &Report, found: &mut Finding) {
    let now = report.now_unix_ms;
    for (node, tls) in secured(report).filter(|(_, tls)| needs_renewal(tls, now)) {
        found.fact(format!(
            "{}: its certificate {}",
            node.named(),
            expiry(tls.expires_unix_ms, now)
        ));
    }
    found.command("if `init --ssh` has set the cluster up", RENEW_THROUGH_SSH);
    found.command(
        "otherwise renew it with its issuer; for the cluster's own CA, where its key is",
        "dos-cluster certs renew --dir certs",
    );
    found.advise("after `certs renew`, copy the server's folder to it again; it needs no restart");
}

fn client_certificate_expiry(report: &Report, found: &mut Finding) {
    let mut due: Vec<_> = secured(report)
        .flat_map(|(_, tls)| &tls.due_clients)
        .collect();
    due.sort_by_key(|it| (it.expires_unix_ms, &it.serial));
    due.dedup();
    for it in due {
        let when = expiry(it.expires_unix_ms, report.now_unix_ms);
        found.fact(format!(
            "the certificate {:?} ({}, serial {}) {when}",
            it.name, it.role, it.serial
        ));
    }
    found.advise("for a host of a deployed program, repeat its `dos-cluster deploy`");
    found.command("for the admin of `init --ssh`", RENEW_THROUGH_SSH);
    found.command(
        "otherwise renew it with its issuer; for the cluster's own CA, where its key is",
        "dos-cluster certs renew --dir certs FILE",
    );
    found.advise("after `certs renew`, copy the file to the client again, or update its Secret; it needs no restart");
}

fn expiry(end_unix_ms: u64, now_unix_ms: u64) -> String {
    match span(end_unix_ms.abs_diff(now_unix_ms) / 1000) {
        ago if end_unix_ms < now_unix_ms => format!("expired {ago} ago"),
        left => format!("expires in {left}"),
    }
}

fn certificates(report: &Report, found: &mut Finding) {
    let ends = secured(report).map(|(_, tls)| tls.expires_unix_ms);
    let left = ends.min().unwrap_or(0).saturating_sub(report.now_unix_ms);
    if left > 0 && !secured(report).any(|(_, tls)| needs_renewal(tls, report.now_unix_ms)) {
        found.fact(format!(
            "the first of the servers' certificates expires in {}",
            span(left / 1000)
        ));
    }
}

fn plaintext_clients(report: &Report, found: &mut Finding) {
    for (node, tls) in secured(report).filter(|(_, tls)| tls.plaintext_clients > 0) {
        found.fact(format!(
            "{} has {} left",
            node.named(),
            counted(tls.plaintext_clients, "plaintext client")
        ));
    }
    found.command(
        "give each an identity before the servers require TLS",
        "dos-cluster certs issue --dir certs --role writer --job JOB --out FILE",
    );
}

/// "worker w1 and 2 more".
fn workers(first: &str, all: u64) -> String {
    match all {
        0 | 1 => format!("worker {first}"),
        all => format!("worker {first} and {} more", all - 1),
    }
}

/// Adds the two ways out for a worker that does nothing: `command` on another machine, and its removal.
fn move_or_remove(found: &mut Finding, overdue: &pb::OverdueStat, command: &str, rest: &str) {
    let (job, worker) = (&overdue.job, &overdue.worker);
    found.command(
        "if its machine is lost, continue on another one",
        format!(
            "dos-cluster {command} --job={} --worker={} {rest}",
            quoted(job),
            quoted(worker)
        ),
    );
    found.command(
        "if it is not needed any more",
        format!(
            "dos-cluster worker rm {}",
            argument(&format!("{job}/{worker}"))
        ),
    );
}

fn holder_silent(report: &Report, found: &mut Finding) {
    let Some(first) = report.silent_holders.first().filter(|_| report.healthy) else {
        return;
    };
    for silent in &report.silent_holders {
        found.fact(format!(
            "in job {}, the lease of {} was not renewed for {}, and no standby has taken over",
            silent.job,
            workers(&silent.worker, silent.workers),
            span(silent.for_ms / 1000)
        ));
    }
    found.advise(
        "if the program was deployed, start its unit on one of its hosts or deploy it to \
         another host, instead of starting `run` by hand",
    );
    move_or_remove(found, first, "run", "--dir DIR -- PROGRAM");
}

/// The first worker's name, and "worker j/w1 and 2 more".
pub(super) fn concerned(stat: &pb::WorkerProblemStat) -> (String, String) {
    let pb::WorkerRef { job, worker } = stat.worker.clone().unwrap_or_default();
    let name = format!("{job}/{worker}");
    let all = workers(&name, stat.workers);
    (name, all)
}

fn workers_down(report: &Report, found: &mut Finding) {
    found.advise("read the workers' output, and start them again");
    for down in report.down_jobs.iter().filter(|_| report.healthy) {
        let (job, time) = (&down.job, span(down.for_ms / 1000));
        found.fact(format!("no worker of job {job} has run for {time}"));
        found.command(
            "if the job is not meant to run",
            format!("dos-cluster job stop {}", argument(job)),
        );
    }
}

fn rollback_loop(report: &Report, found: &mut Finding) {
    found.advise(
        "read the output of the worker that restarts: it may fail at the same input each time",
    );
    for it in report.rollback_loops.iter().filter(|_| report.healthy) {
        let cause = match it.worker.as_str() {
            "" => String::new(),
            worker => format!("; worker {worker} has restarted most often"),
        };
        found.fact(format!(
            "job {} has confirmed no checkpoint for {}, and was rolled back {} times, last {} ago{cause}",
            it.job,
            span(it.first_ago_ms / 1000),
            it.rollbacks,
            span(it.last_ago_ms / 1000)
        ));
        let job = argument(&it.job);
        found.command(
            "see who has rolled it back",
            format!("dos-cluster events {job}"),
        );
        found.command(
            "hold it still until that is mended",
            format!("dos-cluster job stop {job}"),
        );
    }
}

fn program_failing(report: &Report, found: &mut Finding) {
    for stat in &report.failing_programs {
        let (_, all) = concerned(stat);
        found.fact(format!("the program of {all} has failed {}", stat.why));
    }
    found.advise(
        "read the program's output on that host; if it has a --check, run that there by hand",
    );
}

fn files_unused(report: &Report, found: &mut Finding) {
    found.advise("move its data into its --dir, and bind named volumes there; if it has no data, give `run` or `deploy` the flag --stateless");
    for stat in &report.unused_files {
        found.fact(format!("{}: the program on {} uses none of its files, and what it keeps elsewhere is lost with that host", concerned(stat).1, stat.why));
    }
}

fn rollback_unfinished(report: &Report, found: &mut Finding) {
    found.advise("unless it is still running, repeat the `dos-cluster deploy --rollback`");
    for stat in &report.unfinished_rollbacks {
        let (all, entry) = (concerned(stat).1, &stat.why);
        found.fact(format!(
            "{all}: its rollback to entry {entry} has stopped the program"
        ));
    }
}

fn hosts_differ(report: &Report, found: &mut Finding) {
    found.advise(
        "repeat the last `dos-cluster deploy` or its --rollback, and name that host in --ssh",
    );
    for stat in &report.differing_hosts {
        let (name, all) = concerned(stat);
        found.fact(format!("{all}: {}", stat.why));
        found.command(
            "if no other host is left, let the old version go on with the new one's files",
            format!("dos-cluster worker start --outdated {}", argument(&name)),
        );
    }
}

fn standby_lost(report: &Report, found: &mut Finding) {
    for stat in report.lost_standbys.iter().filter(|_| report.healthy) {
        let (name, all) = concerned(stat);
        found.fact(format!(
            "{all} had a standby, and now has none that has caught up"
        ));
        found.command(
            "see whether one is catching up",
            format!("dos-cluster worker show {}", argument(&name)),
        );
    }
    found.advise("add a host with `dos-cluster deploy` or `run --standby`, or read the log of the standby that is missing");
    found.advise("if no standby is wanted any more, start the primary without --standby");
}

fn history_unbounded(report: &Report, found: &mut Finding) {
    for stat in &report.history_problems {
        let (name, all) = concerned(stat);
        found.fact(format!("{all}: {}", stat.why));
        found.command(
            "see how long it is",
            format!("dos-cluster worker show {}", argument(&name)),
        );
    }
}

fn history_dropped(report: &Report, found: &mut Finding) {
    for stat in &report.histories_dropped {
        let (name, all) = concerned(stat);
        found.fact(format!(
            "disks ran short of space, so old history of {all} was dropped before its time"
        ));
        found.command(
            "see its remaining retention window",
            format!("dos-cluster worker show {}", argument(&name)),
        );
    }
    found.command(
        "enlarge the disks, or keep less of other jobs",
        "dos-cluster job set JOB --keep-bytes SIZE",
    );
}

fn history_short(report: &Report, found: &mut Finding) {
    for stat in &report.short_histories {
        let ((_, all), job) = (concerned(stat), stat.worker.clone().unwrap_or_default().job);
        found.fact(format!("the retention window of {all} is shorter than --keep-for; `dos-cluster job set --keep-bytes {} {}` gives it space", stat.why, argument(&job)));
    }
}

fn savepoint_large(report: &Report, found: &mut Finding) {
    for pb::LargeSavepointStat { job, name, bytes } in &report.large_savepoints {
        found.fact(format!(
            "savepoint {name} of job {job} keeps {} of journals from being compacted or pruned",
            ByteSize(*bytes)
        ));
        found.command(
            "remove it if it is not needed any more",
            format!(
                "dos-cluster job bookmark --rm {} {}",
                argument(job),
                quoted(name)
            ),
        );
    }
}

fn worker_late(report: &Report, found: &mut Finding) {
    // While the cluster takes no data, no worker is to blame.
    let Some(first) = report.late_workers.first().filter(|_| report.healthy) else {
        return;
    };
    for late in &report.late_workers {
        found.fact(format!(
            "the recovery line of job {} has waited {} for a checkpoint of {}",
            late.job,
            span(late.for_ms / 1000),
            workers(&late.worker, late.workers)
        ));
        found.command(
            "see how far each worker is, and restart those that hang",
            format!("dos-cluster checkpoint line {}", argument(&late.job)),
        );
    }
    move_or_remove(found, first, "restore", "--to DIR");
}

fn restore_failed(report: &Report, found: &mut Finding) {
    let Some(restores) = &report.restores else {
        return;
    };
    for failed in &restores.failed {
        found.fact(format!("cannot be restored: {failed}"));
    }
    found.advise("copy the worker's own files to a safe place: they may be the only good ones");
    if let Some(first) = &restores.first_failed {
        let worker = argument(&format!("{}/{}", first.job, first.worker));
        let journal = argument(&format!("{}/{}/JOURNAL", first.job, first.worker));
        found.command(
            "find the bad record",
            format!("dos-cluster journal read {journal} | dos-cluster journal dump -n -v -"),
        );
        found.command(
            "look for a checkpoint before it",
            format!("dos-cluster checkpoint list {worker}"),
        );
        found.command(
            "restore it there, which drops all that came after",
            format!(
                "dos-cluster restore --job={} --worker={} --at CHECKPOINT --to DIR",
                quoted(&first.job),
                quoted(&first.worker)
            ),
        );
    }
}

fn restore_skipped(report: &Report, found: &mut Finding) {
    for skipped in report
        .restores
        .iter()
        .flat_map(|restores| &restores.skipped)
    {
        found.fact(format!("restore test skipped: {skipped}"));
    }
    found.command(
        "enlarge the disk, or restore a backup on a machine with more space",
        "dos-cluster backup verify --restore BACKUP",
    );
}

fn restores(report: &Report, found: &mut Finding) {
    let Some(restores) = report
        .restores
        .as_ref()
        .filter(|restores| restores.verified_workers > 0)
    else {
        return;
    };
    let verified = restores.verified_workers;
    let workers = match restores.workers {
        Some(all) if all > verified => format!("{verified} of {}", counted(all, "worker")),
        _ => counted(verified, "worker"),
    };
    // Servers of earlier releases do not tell the time.
    let age = report.now_unix_ms.checked_sub(restores.oldest_unix_ms);
    let age = age.map_or_else(String::new, |ms| {
        format!(", the oldest {} ago", span(ms / 1000))
    });
    found.fact(format!(
        "restores verified: {workers}{age}; the longest took {} ms",
        restores.longest_ms
    ));
}

fn backup_old(report: &Report, found: &mut Finding) {
    if let Some(Backups {
        newest_age_s: Some(age),
        old_after_s: Some(limit),
        ..
    }) = report.backups
        && age >= limit
    {
        found.fact(format!(
            "the newest backup is {} old; one is expected every {}",
            span(age),
            span(limit)
        ));
    }
    found.command(
        "make one now",
        "dos-cluster backup create s3://BUCKET/PREFIX",
    );
    if !is_dev(report) {
        found.command(
            "see why the timer made none, on its machine",
            "journalctl -u dos-cluster-backup -n 50",
        );
    }
}

fn backups(report: &Report, found: &mut Finding) {
    let Some(backups) = report.backups else {
        return;
    };
    found.fact(
        match (
            backups.newest_age_s.map(span),
            backups.restored_age_s.map(span),
        ) {
            (None, _) => "no backup is recorded yet".to_owned(),
            (Some(newest), None) => {
                format!("the newest backup is {newest} old; none was restored as a test")
            }
            (Some(newest), Some(restored)) => format!(
                "the newest backup is {newest} old, the newest that was restored {restored}"
            ),
        },
    );
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_manual_names_every_check() {
        for (name, ..) in super::CHECKS {
            let manual = include_str!("../docs/monitoring.md");
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
