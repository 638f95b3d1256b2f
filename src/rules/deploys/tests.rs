//! Plays deploys and rollbacks against the record and its plans, on a model of hosts and files.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::{
    plan::{NoRollback, RollbackPlan},
    *,
};

/// How a version behaves. Each refuses files with a later schema than its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Good,
    Broken,
    /// It serves only if it finds the files migrated: the migration outlasts `--wait`.
    Slow,
}

/// The step after which a command is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cut {
    Never,
    Checks,
    FirstHost,
    Files,
}

#[derive(Debug, Clone, Default)]
struct Files {
    schema: u64,
    orders: BTreeSet<usize>,
}

#[derive(Debug, Default)]
struct Host {
    unit: Deploy,
    versions: BTreeSet<u64>,
    is_down: bool,
}

#[derive(Debug, Default)]
struct Site {
    record: DeployRecord,
    deploys: crate::pb::Deploys,
    hosts: [Host; 3],
    holder: usize,
    is_stopped: bool,
    serving: Option<u64>,
    /// The kind and the schema of each version. Its place is its digest.
    versions: Vec<(Kind, u64)>,
    files: Files,
    bookmarks: BTreeMap<String, Files>,
    /// The version that has acknowledged each order.
    orders: Vec<u64>,
    /// The orders in the copies that rollbacks have printed.
    printed: BTreeSet<usize>,
    clock: u64,
}

impl Site {
    fn new() -> Self {
        let mut site = Self::default();
        let first = site.new_version(Kind::Good, true);
        site.deploy(first, Cut::Never);
        site.order();
        site
    }

    fn new_version(&mut self, kind: Kind, migrates: bool) -> u64 {
        let schema = self.versions.last().map_or(0, |it| it.1) + u64::from(migrates);
        self.versions.push((kind, schema));
        self.versions.len() as u64 - 1
    }

    fn stamp(&mut self, digest: u64) -> Deploy {
        self.clock += 1;
        let serial = self.clock;
        Deploy { serial, digest }
    }

    fn apply(&mut self, step: &Step) {
        if let Some(name) = self.record.apply(step, self.clock) {
            self.bookmarks.insert(name, self.files.clone());
        }
        assert!(self.record.entries.len() <= DEPLOYS_MAX);
    }

    fn named(&self) -> Vec<usize> {
        (0..3).filter(|it| !self.hosts[*it].is_down).collect()
    }

    fn may_hold(&self, host: usize) -> bool {
        !self.hosts[host].is_down && !self.deploys.outdates(self.hosts[host].unit)
    }

    fn record_start(&mut self, deploy: Deploy) {
        self.apply(&Step::Start(DeployStart {
            deploy: Some(deploy),
            bookmark: String::new(),
        }));
    }

    /// The first host from `preferred` on that may take over starts its program.
    fn take_over(&mut self, preferred: usize) {
        self.serving = None;
        let mut hosts = (preferred..preferred + 3).map(|it| it % 3);
        let Some(host) = hosts.find(|it| self.may_hold(*it) && !self.is_stopped) else {
            return;
        };
        let unit = self.hosts[host].unit;
        self.holder = host;
        if unit.serial > self.deploys.current.unwrap_or_default().serial {
            self.deploys.current = Some(unit);
        }
        self.record_start(unit);

        let (kind, schema) = self.versions[usize::try_from(unit.digest).unwrap()];
        let found = self.files.schema;
        self.files.schema = found.max(schema);
        if found > schema {
            // It listens before it looks at the files, again and again.
            self.record.note_serving(false);
            self.record.note_failure();
            self.record.note_serving(false);
        } else if kind == Kind::Good || kind == Kind::Slow && found == schema {
            self.record.note_serving(false);
            self.serving = Some(unit.digest);
        }
    }

    fn order(&mut self) {
        if let Some(version) = self.serving {
            self.files.orders.insert(self.orders.len());
            self.orders.push(version);
        }
    }

    fn install(&mut self, hosts: &[usize], unit: Deploy) {
        for host in hosts {
            self.hosts[*host].unit = unit;
        }
    }

    /// Returns whether it has succeeded.
    fn deploy(&mut self, digest: u64, cut: Cut) -> bool {
        self.apply(&Step::Attempt(true));
        if cut == Cut::Checks {
            return false;
        }
        let old = self
            .serving
            .or(self.record.last_good().map(DeployEntry::digest));
        let (deploy, named) = (self.stamp(digest), self.named());
        for host in &named {
            self.hosts[*host].versions.insert(digest);
        }
        self.apply(&Step::Begin(DeployStart {
            deploy: Some(deploy),
            bookmark: format!("deploy-{}", deploy.serial),
        }));

        let first = *named
            .iter()
            .find(|it| **it != self.holder)
            .unwrap_or(&self.holder);
        self.install(&[first], deploy);
        if self.serving.is_none() {
            self.deploys.current = Some(deploy);
        }
        if cut == Cut::FirstHost && first != self.holder && self.serving.is_some() {
            return false;
        }
        self.take_over(first);
        if cut != Cut::Never {
            return false;
        }
        if self.serving.is_none() && !self.is_stopped {
            self.undo(deploy, old.expect("the first version is good"));
            return false;
        }

        match self.is_stopped {
            true => self.record_start(deploy),
            false => self.apply(&Step::Serve(deploy)),
        }
        self.deploys.current = Some(deploy);
        self.install(&named, deploy);
        let kept = self.record.earlier_versions(digest);
        for host in named {
            self.hosts[host]
                .versions
                .retain(|it| *it == digest || kept.contains(it));
        }
        self.apply(&Step::Succeed(deploy));
        true
    }

    fn undo(&mut self, failed: Deploy, old: u64) {
        if failed.digest != old {
            self.apply(&Step::Fail(failed));
        }
        let back = self.stamp(old);
        self.deploys.current = Some(back);
        self.install(&self.having(old), back);
        self.take_over(self.holder);
        if self.serving.is_some() {
            self.apply(&Step::Serve(back));
        }
    }

    fn having(&self, version: u64) -> Vec<usize> {
        let mut named = self.named();
        named.retain(|it| self.hosts[*it].versions.contains(&version));
        named
    }

    /// Returns the orders that it has discarded.
    fn roll_back(&mut self, to: Option<u64>, cut: Cut) -> Result<Vec<usize>, NoRollback> {
        let plan = self.record.plan_rollback(to, self.serving)?;
        let (deploy, hosts) = (
            self.stamp(plan.target().digest()),
            self.having(plan.target().digest()),
        );
        if hosts.is_empty() {
            return Ok(Vec::new());
        }

        let mut discarded = Vec::new();
        if let RollbackPlan::Rewind(target, bookmark) = &plan {
            let (rewind, undo) = (deploy.serial, format!("undo-{}", deploy.serial));
            self.apply(&Step::RollBack(RollbackStart {
                to: target.number,
                bookmark: bookmark.clone(),
                rewind,
            }));
            if cut == Cut::Checks {
                return Ok(discarded);
            }
            (self.is_stopped, self.serving) = (true, None);
            if cut == Cut::FirstHost {
                return Ok(discarded);
            }
            let replaced = std::mem::replace(&mut self.files, self.bookmarks[bookmark].clone());
            discarded.extend(replaced.orders.difference(&self.files.orders));
            self.bookmarks.insert(undo.clone(), replaced);
            assert!(self.record.note_rewound(rewind, &undo));
            if cut == Cut::Files {
                return Ok(discarded);
            }
        }

        self.deploys.current = Some(deploy);
        self.install(&hosts, deploy);
        let only_updates = matches!(plan, RollbackPlan::UpdateHosts(_));
        self.is_stopped &= only_updates;
        self.take_over(self.holder);
        if self.serving.is_some() {
            self.apply(&Step::Serve(deploy));
        }
        if !only_updates {
            self.apply(&Step::Succeed(deploy));
        }
        let entry = self.record.entry(self.record.running).unwrap();
        if entry.rollback.is_some() {
            self.printed.extend(&self.bookmarks[&entry.bookmark].orders);
        }
        Ok(discarded)
    }

    fn set_stopped(&mut self, is_stopped: bool) {
        self.is_stopped = is_stopped;
        self.take_over(self.holder);
    }

    /// Deploys a new good version, which then takes an order.
    fn release(&mut self) -> u64 {
        let version = self.new_version(Kind::Good, true);
        assert!(self.deploy(version, Cut::Never));
        self.order();
        version
    }
}

#[test]
fn a_rollback_after_a_failed_or_refused_deploy_keeps_the_good_version_and_its_orders() {
    for cut in [Cut::Never, Cut::Checks, Cut::FirstHost] {
        let mut site = Site::new();
        let (good, bad) = (site.release(), site.new_version(Kind::Broken, false));
        assert!(!site.deploy(bad, cut));
        site.order();
        assert_eq!(site.roll_back(None, Cut::Never), Ok(vec![]));
        assert_eq!(site.serving, Some(good));
        assert_eq!(site.roll_back(Some(1), Cut::Never), Ok(vec![1, 2]));
    }
}

#[test]
fn a_good_version_keeps_its_orders_if_it_fails_on_a_host_that_has_missed_it() {
    let mut site = Site::new();
    let good = site.release();

    // That host lacks the good unit, so the deploy has none to put back.
    let again = site.stamp(good);
    site.apply(&Step::Attempt(true));
    site.apply(&Step::Begin(DeployStart {
        deploy: Some(again),
        bookmark: "deploy-again".into(),
    }));
    site.record.note_failure();
    site.apply(&Step::Fail(again));

    assert_eq!(site.roll_back(None, Cut::Never), Ok(vec![]));
    assert_eq!(site.serving, Some(good));
}

#[test]
fn a_rollback_that_is_repeated_for_a_lost_host_only_updates_that_host() {
    for to in [None, Some(1)] {
        let mut site = Site::new();
        site.release();
        site.hosts[2].is_down = true;
        assert_eq!(site.roll_back(to, Cut::Never), Ok(vec![1]));
        site.order();
        site.hosts[2].is_down = false;
        assert_eq!(site.roll_back(to, Cut::Never), Ok(vec![]));
        assert!(site.may_hold(2));
    }
}

#[test]
fn a_rollback_after_a_repeated_migration_returns_to_the_files_before_the_first_attempt() {
    let mut site = Site::new();
    let slow = site.new_version(Kind::Slow, true);
    assert!(!site.deploy(slow, Cut::Never));
    assert!(site.deploy(slow, Cut::Never));
    assert_eq!(site.roll_back(None, Cut::Never), Ok(vec![]));
    assert_eq!(site.serving, Some(0));
}

#[test]
fn a_version_that_serves_again_after_a_manual_rewind_keeps_its_orders() {
    let mut site = Site::new();
    let bad = site.new_version(Kind::Broken, true);
    assert!(!site.deploy(bad, Cut::Never));
    assert_eq!(site.serving, None);

    // The rewind that the failed deploy prints.
    site.files = site.bookmarks[&site.record.entries[1].bookmark].clone();
    assert!(site.record.note_rewound(u64::MAX, "undo-manual"));
    site.take_over(site.holder);
    site.order();

    site.release();
    assert_eq!(site.roll_back(None, Cut::Never), Ok(vec![2]));
}

#[test]
fn releases_by_stop_deploy_and_start_are_rolled_back() {
    let mut site = Site::new();
    for _ in 0..2 {
        site.set_stopped(true);
        site.release();
        site.set_stopped(false);
        site.order();
    }
    assert_eq!(site.roll_back(None, Cut::Never), Ok(vec![2]));
    assert_eq!(site.serving, Some(1));
}

#[test]
fn failed_deploys_push_no_target_out_of_the_record() {
    let mut site = Site::new();
    site.release();
    for _ in 0..2 * DEPLOYS_MAX {
        let bad = site.new_version(Kind::Broken, false);
        site.deploy(bad, Cut::Never);
    }
    assert_eq!(
        site.roll_back(Some(3), Cut::Never),
        Err(NoRollback::Unknown(3))
    );
    assert_eq!(
        site.roll_back(Some(22), Cut::Never),
        Err(NoRollback::NeverServed(22))
    );
    assert_eq!(site.roll_back(Some(1), Cut::Never), Ok(vec![1]));
}

#[test]
fn a_version_that_no_deploy_has_started_is_rolled_back_only_by_name() {
    let mut site = Site::new();
    site.hosts[2].is_down = true;
    let new = site.new_version(Kind::Good, false);
    assert!(site.deploy(new, Cut::Never));

    // As `worker start --outdated` does.
    (site.hosts[2].is_down, site.deploys.current) = (false, None);
    site.take_over(2);
    assert_eq!(site.roll_back(None, Cut::Never), Err(NoRollback::NeedsName));
}

#[test]
fn a_version_that_was_deployed_twice_is_rolled_back_only_by_name() {
    let mut site = Site::new();
    let new = site.new_version(Kind::Good, false);
    assert!(site.deploy(new, Cut::Never));
    site.order();
    assert!(site.deploy(new, Cut::Never));
    assert_eq!(
        site.roll_back(None, Cut::Never),
        Err(NoRollback::SameVersion)
    );
    assert!(!site.roll_back(Some(1), Cut::Never).unwrap().is_empty());
}

#[derive(Debug, Clone)]
enum Action {
    /// The flags: whether it migrates, and whether `|| deploy --rollback --yes` follows.
    Deploy(Kind, Cut, bool, bool),
    RepeatDeploy(Cut),
    /// The target, as the number of entries that follow it.
    RollBack(Option<usize>, Cut),
    RepeatRollback,
    StopOrStart,
    LoseOrReturn(usize),
}

fn action() -> impl Strategy<Value = Action> {
    use proptest::sample::select;
    let cut = || {
        select(
            &[
                Cut::Never,
                Cut::Never,
                Cut::Never,
                Cut::Checks,
                Cut::FirstHost,
                Cut::Files,
            ][..],
        )
    };
    let kind = select(&[Kind::Good, Kind::Good, Kind::Broken, Kind::Slow][..]);
    prop_oneof![
        5 => (kind, cut(), any::<[bool; 2]>()).prop_map(|(kind, cut, [a, b])| Action::Deploy(kind, cut, a, b)),
        2 => cut().prop_map(Action::RepeatDeploy),
        3 => (proptest::option::of(0..5_usize), cut()).prop_map(|(to, cut)| Action::RollBack(to, cut)),
        2 => Just(Action::RepeatRollback),
        2 => Just(Action::StopOrStart),
        2 => (0..3_usize).prop_map(Action::LoseOrReturn),
    ]
}

#[derive(Default)]
struct User {
    /// The target of the last command, if that was a rollback.
    rolled_back: Option<Option<u64>>,
}

impl User {
    /// An interrupted rollback is repeated. Without a name, it discards the orders of one version.
    fn roll_back(&mut self, site: &mut Site, to: Option<u64>, cut: Cut) -> Vec<usize> {
        let before = site.record.running;
        let mut discarded = site.roll_back(to, cut).unwrap_or_default();
        if cut != Cut::Never {
            site.order();
            discarded.extend(site.roll_back(to, Cut::Never).unwrap_or_default());
        }
        let versions = BTreeSet::from_iter(discarded.iter().map(|it| site.orders[*it]));
        assert!(to.is_some() || versions.len() <= 1, "{versions:?}");
        if site.record.running != before {
            self.rolled_back = Some(to);
        }
        discarded
    }

    fn act(&mut self, site: &mut Site, action: &Action) {
        match *action {
            Action::Deploy(kind, cut, migrates, or_rolls_back) => {
                let (version, earlier) = (site.new_version(kind, migrates), site.orders.len());
                self.rolled_back = None;
                if !site.deploy(version, cut) && or_rolls_back {
                    site.order();
                    let discarded = self.roll_back(site, None, Cut::Never);
                    assert!(discarded.iter().all(|it| *it >= earlier), "{discarded:?}");
                }
            }
            Action::RepeatDeploy(cut) => {
                self.rolled_back = None;
                site.deploy(site.versions.len() as u64 - 1, cut);
            }
            Action::RollBack(place, cut) => {
                let entry = |place| site.record.entries.iter().nth_back(place);
                let to = place.and_then(entry).map(|it| it.number);
                self.roll_back(site, to, cut);
            }
            Action::RepeatRollback => {
                if let Some(to) = self.rolled_back {
                    assert!(self.roll_back(site, to, Cut::Never).is_empty());
                }
            }
            Action::StopOrStart => site.set_stopped(!site.is_stopped),
            // Nothing can serve without a host, nor return to a version that no host has.
            Action::LoseOrReturn(host) if site.named().len() < 3 || site.serving.is_none() => {
                site.hosts[host].is_down = false;
            }
            Action::LoseOrReturn(host) => {
                let is_complete = |it: usize| {
                    let mut kept = site.record.kept().into_iter();
                    kept.all(|entry| site.hosts[it].versions.contains(&entry.digest()))
                };
                if (0..3).any(|it| it != host && site.may_hold(it) && is_complete(it)) {
                    site.hosts[host].is_down = true;
                    site.take_over(site.holder);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// A deploy that leaves nothing serving is followed by the plain rollback that it advises.
    #[test]
    fn some_version_serves_and_no_order_is_lost(actions in proptest::collection::vec(action(), 1..40)) {
        let (mut site, mut user) = (Site::new(), User::default());
        for action in &actions {
            user.act(&mut site, action);
            if site.serving.is_none() && !site.is_stopped {
                let discarded = user.roll_back(&mut site, None, Cut::Never);
                prop_assert!(site.serving.is_some(), "{action:?} {discarded:?} {:#?}", site.record);
            }
            site.order();

            let is_there = |it: &usize| site.files.orders.contains(it) || site.printed.contains(it);
            prop_assert_eq!((0..site.orders.len()).find(|it| !is_there(it)), None, "{:?}", action);
        }
    }
}
