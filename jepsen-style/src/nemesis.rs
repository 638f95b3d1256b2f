//! Breaks things by the seed's schedule, and repairs them: one storm after the other.
//!
//! A storm is one fault, or two that overlap. Each kind comes once before any comes again. After a storm nothing is broken, and the
//! next acknowledgement must come in time; then the next storm begins.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context, Result};

use dos_jepsen::{Event, dice::Dice};

use crate::{
    faults::{Fault, Kind, Needs, On, Plan, Site, names},
    hosts::{network, node::await_some},
    record::{Entry, FaultEvent, Recorder, Repaired},
};

/// From the end of a storm to the next acknowledgement.
pub const ACKNOWLEDGED_WITHIN: Duration = Duration::from_secs(10);
/// A cluster that takes longer is stuck: the run ends.
const STUCK_AFTER: Duration = Duration::from_secs(60);
const LEADER_WITHIN: Duration = Duration::from_secs(5);

/// See the module.
pub struct Nemesis {
    pub site: Site,
    recorder: Recorder,
    seed: u64,
    kinds: Vec<&'static Kind>,
    /// The kinds that come next, the last one first.
    deck: Vec<&'static Kind>,
    storms: u64,
    faults: u64,
}

/// A fault in force.
struct Active {
    number: u64,
    kind: &'static Kind,
    on: Vec<usize>,
    fault: Box<dyn Fault>,
}

impl Nemesis {
    pub fn new(site: Site, recorder: Recorder, seed: u64, kinds: Vec<&'static Kind>) -> Self {
        Self {
            site,
            recorder,
            seed,
            kinds,
            deck: Vec::new(),
            storms: 0,
            faults: 0,
        }
    }

    /// Makes storms until the time has come, or somebody says so. With `every_kind`, goes on until each kind has had its turn: how
    /// long that takes depends on the machine.
    pub fn rage(&mut self, until: Duration, every_kind: bool, stopped: &AtomicBool) -> Result<()> {
        let mut faults_min = 0;
        if every_kind {
            self.deck.clear();
            faults_min = self.faults + self.kinds.len() as u64;
        }
        while (self.recorder.elapsed() < until || self.faults < faults_min)
            && !stopped.load(Ordering::Relaxed)
        {
            self.storm()?;
        }
        Ok(())
    }

    fn storm(&mut self) -> Result<()> {
        for host in &self.site.hosts {
            host.disk.adjust_ballast()?;
        }

        self.storms += 1;
        let mut dice = Dice::new(self.seed, &format!("storm {}", self.storms));
        let mut active = Vec::new();
        for kind in self.next_kinds(&mut dice) {
            active.extend(self.begin(kind, &active, &mut dice)?);
            // Mostly short, for much to happen; sometimes longer than timeouts and keep-alives.
            let longest = if dice.percent(10) { 6_000 } else { 1_200 };
            std::thread::sleep(dice.millis(100, longest));
        }
        dice.shuffle(&mut active);
        for ended in active {
            self.end(ended);
        }
        self.recovers(&[])
    }

    /// One kind, or two that can be in force at once.
    fn next_kinds(&mut self, dice: &mut Dice) -> Vec<&'static Kind> {
        let first = self.draw(dice, |_| true);
        let Some(first) = first.filter(|_| dice.percent(60)) else {
            return first.into_iter().collect();
        };
        let fits = |second: &Kind| match (first.needs, second.needs) {
            (Needs::Everything, _) | (_, Needs::Everything) => false,
            // Who leads is not known while something is broken.
            _ if second.on == On::Leader => false,
            (Needs::Hosts, Needs::Hosts) => first.on != On::All && second.on == On::One,
            (first, second) => first != second,
        };
        [Some(first), self.draw(dice, fits)]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Takes the next kind that fits from the deck.
    fn draw(&mut self, dice: &mut Dice, fits: impl Fn(&Kind) -> bool) -> Option<&'static Kind> {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            dice.shuffle(&mut self.deck);
        }
        let place = self.deck.iter().rposition(|kind| fits(kind))?;
        Some(self.deck.remove(place))
    }

    /// Makes a fault and proves it; `None` when it failed to be one.
    fn begin(
        &mut self,
        kind: &'static Kind,
        others: &[Active],
        dice: &mut Dice,
    ) -> Result<Option<Active>> {
        let on = self.pick(kind, others, dice)?;
        self.faults += 1;
        let number = self.faults;
        let began = FaultEvent::Began {
            fault: number,
            kind: kind.name.into(),
            on: names(&self.site, &on),
        };
        self.recorder.push(began);
        let hosts = self.site.hosts.len();
        let mut fault = (kind.make)(Plan {
            on: on.clone(),
            hosts,
            dice,
        });
        let proved = fault
            .start(&mut self.site)
            .and_then(|()| fault.prove(&mut self.site));
        match proved {
            Ok(how) => {
                self.recorder
                    .push(FaultEvent::Proved { fault: number, how });
                if let Err(error) = fault.check(&mut self.site) {
                    let what = format!("during fault {number}, {}: {error:#}", kind.name);
                    self.recorder.push(Event::Broken { what });
                }
                Ok(Some(Active {
                    number,
                    kind,
                    on,
                    fault,
                }))
            }
            Err(error) => {
                self.recorder.push(FaultEvent::Failed {
                    fault: number,
                    why: format!("{error:#}"),
                });
                if let Err(error) = fault.stop(&mut self.site) {
                    eprintln!(
                        "{} on {}: not repaired: {error:#}",
                        kind.name,
                        names(&self.site, &on)
                    );
                }
                Ok(None)
            }
        }
    }

    fn pick(&self, kind: &Kind, others: &[Active], dice: &mut Dice) -> Result<Vec<usize>> {
        let is_taken = |host: &usize| {
            kind.needs == Needs::Hosts
                && others
                    .iter()
                    .any(|other| other.kind.needs == Needs::Hosts && other.on.contains(host))
        };
        let free: Vec<usize> = (0..self.site.hosts.len())
            .filter(|host| !is_taken(host))
            .collect();
        let any = free[dice.place(free.len())];
        Ok(match kind.on {
            On::One => vec![any],
            On::Majority => (0..=free.len() / 2)
                .map(|next| (any + next) % free.len())
                .collect(),
            On::All => free,
            On::Leader => vec![self.leader()?],
        })
    }

    fn leader(&self) -> Result<usize> {
        let cluster = &self.site.cluster;
        let leader = await_some("there is a leader", LEADER_WITHIN, || {
            Ok(cluster.wait(cluster.leader()))
        })?;
        let place = self
            .site
            .hosts
            .iter()
            .position(|host| *host.name == *leader);
        place.context("the leader is none of the hosts")
    }

    fn end(&mut self, mut active: Active) {
        let fault = active.number;
        match active.fault.stop(&mut self.site) {
            Ok(()) => self.recorder.push(FaultEvent::Ended { fault }),
            Err(error) => {
                let why = format!("it was not repaired: {error:#}");
                self.recorder.push(FaultEvent::Failed { fault, why });
            }
        }
    }

    /// Waits until the cluster acknowledges again: each of these journals, or any.
    pub fn recovers(&mut self, journals: &[dos_jepsen::Name]) -> Result<()> {
        self.look_after_nodes()?;
        let since = self.recorder.elapsed();
        let within_ms = u64::try_from(ACKNOWLEDGED_WITHIN.as_millis()).unwrap_or(u64::MAX);
        self.recorder.push(Entry::Repaired(Repaired {
            within_ms,
            journals: journals.to_vec(),
        }));
        let recorder = self.recorder.clone();
        let is_heard = || match journals {
            [] => recorder.is_acknowledged(None, since),
            all => all
                .iter()
                .all(|journal| recorder.is_acknowledged(Some(journal), since)),
        };
        await_some("an acknowledgement after the repair", STUCK_AFTER, || {
            self.look_after_nodes()?;
            Ok(is_heard().then_some(()))
        })
    }

    /// Nothing is broken now: a node that has ended, or met a bug, did so by itself. It is started again.
    fn look_after_nodes(&mut self) -> Result<()> {
        for host in &mut self.site.hosts {
            let mut failures = host.node.bugs();
            if let Some(status) = host.node.ended()? {
                failures.push(format!(
                    "it ended by itself: {status}; see {}.log",
                    host.name
                ));
            }
            for what in failures {
                self.recorder.push(Entry::NodeFailed {
                    node: host.name.as_str().into(),
                    what,
                });
            }
            if !host.node.is_running() {
                host.start()?;
            }
        }
        Ok(())
    }

    /// Takes everything back that a failed repair may have left.
    pub fn heal(&mut self) -> Result<()> {
        for host in &mut self.site.hosts {
            network::filter(&host.namespace, &[])?;
            host.disk.full_percent = 0;
            host.disk.adjust_ballast()?;
        }
        self.look_after_nodes()
    }
}
