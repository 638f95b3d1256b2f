//! Random histories of a worker of `run`, against a model that knows only which files it had when.
//!
//! The state does not look into a journal. So here each byte is a record, the files are a hash of the records, and a base is that hash.

use std::cell::RefCell;

use proptest::{
    prelude::*,
    sample::{Index, select},
    test_runner::{Config, TestRunner},
};

use super::{store::Store, *};
use crate::{
    domain::journal::VOLUME_JOURNAL,
    pb::{
        self, TrimCause,
        change_lease::Action,
        tend_history::{self as tend, Extend, Finish, Report, Trim},
    },
    rules::{history::History, lease::Runner},
};

const KEEP_MS: u64 = 20_000;

#[derive(Debug, Clone)]
enum Step {
    Append(u8),
    Wait(u64),
    TakeOver,
    Checkpoint,
    Bookmark,
    /// Begins the whole state of the oldest bookmark that has none.
    MakeState,
    DropStates,
    BeginFold,
    BeginRewind(Index),
    /// The next half of the base, or its end.
    Work,
    /// The same by a member that has made other bytes.
    WorkWrongly,
    GiveUp,
    Trim(TrimCause, Index),
    /// The last command of the servers arrives once more.
    Again,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let cause = select(vec![
        TrimCause::Age,
        TrimCause::Age,
        TrimCause::Age,
        TrimCause::Bytes,
        TrimCause::Space,
    ]);
    let step = prop_oneof![
        8 => any::<u8>().prop_map(Step::Append),
        6 => (1..4000_u64).prop_map(Step::Wait),
        3 => select(vec![Step::TakeOver, Step::Checkpoint, Step::WorkWrongly, Step::GiveUp]),
        3 => Just(Step::BeginFold),
        4 => select(vec![Step::Bookmark, Step::MakeState, Step::MakeState, Step::DropStates]),
        1 => any::<Index>().prop_map(Step::BeginRewind),
        12 => Just(Step::Work),
        2 => (cause, any::<Index>()).prop_map(|(cause, at)| Step::Trim(cause, at)),
        2 => Just(Step::Again),
    ];
    prop::collection::vec(step, 1..120)
}

fn changed(files: u64, record: u8) -> u64 {
    files.wrapping_mul(257).wrapping_add(u64::from(record) + 1)
}

#[derive(Debug, Default)]
struct Model {
    now: u64,
    /// The files after each change, with its time.
    files: Vec<(u64, u64)>,
    /// The base that is being made: its files, how many of its halves are stored, and whether it is a rewind.
    pending: Option<(u64, usize, bool)>,
    /// Whether history was dropped for another cause than its age.
    is_shortened: bool,
    epoch: u64,
    /// The files of each bookmark.
    bookmarks: Vec<u64>,
}

impl Model {
    fn newest(&self) -> u64 {
        self.files.last().map_or(0, |(_, files)| *files)
    }

    fn at(&self, unix_ms: u64) -> Option<(u64, u64)> {
        self.files.iter().rfind(|(at, _)| *at <= unix_ms).copied()
    }
}

#[derive(Debug, Default)]
struct Run {
    bench: Bench,
    store: Store,
    /// Those of all journals. A rewind leaves a gap that no vector could hold.
    bytes: BTreeMap<(JournalId, u64), u8>,
    model: Model,
    last: Option<Command>,
    /// Folds, rewinds, times that were out of reach, and bookmarks without their records.
    seen: [usize; 4],
}

fn name() -> JournalRef {
    format!("j/a/{VOLUME_JOURNAL}").parse().unwrap()
}

impl Run {
    fn new() -> Self {
        let mut run = Self::default();
        (run.model.now, run.model.epoch) = (1_000_000, 1);
        run.bench.raise_to_newest();
        run.accept(Command::ChangeLease(ChangeLease {
            worker: name().owner,
            runner: Runner::default(),
            action: Action::Acquire(0),
            epoch: None,
        }));
        run.accept(set_retention(None, None, Some(KEEP_MS)));
        run.step(&Step::Append(0));
        run
    }

    fn journal(&self) -> &Journal {
        self.bench.state.journal(&name()).unwrap()
    }

    fn history(&self) -> &History {
        self.bench.state.history(self.journal().id).unwrap()
    }

    fn apply(&mut self, command: &Command) -> bool {
        let (answer, changes) = self.bench.apply(command);
        for change in changes {
            match change {
                StoreChange::Chunk { journal, at, data } => {
                    self.bytes
                        .extend((at.0..).map(|at| (journal, at)).zip(data));
                }
                StoreChange::Cut { journal, at } => {
                    self.bytes.retain(|key, _| key.0 != journal || key.1 < at.0)
                }
                StoreChange::Trim { journal, to } => self
                    .bytes
                    .retain(|key, _| key.0 != journal || key.1 >= to.0),
                change => self.store.follow(&self.bench.state, change),
            }
        }
        answer.is_ok()
    }

    fn accept(&mut self, command: Command) {
        assert!(self.apply(&command), "{command:?}");
        if let Command::TendHistory(_)
        | Command::BeginFold(BeginFold {
            rewind: Some(_), ..
        }) = command
        {
            self.last = Some(command);
        }
    }

    fn tend(&self, step: tend::Step) -> Command {
        Command::TendHistory(TendHistory {
            journal: self.journal().id,
            at_unix_ms: self.model.now,
            step,
        })
    }

    /// The files that the stored bytes make at an offset.
    fn files_at(&self, at: Offset) -> u64 {
        let view = self.bench.state.view(self.journal(), at).journal;
        assert!(
            (view.own_from()..=view.tail).contains(&at),
            "{at} in {view:?}"
        );
        let base = view
            .fold
            .map(|fold| std::array::from_fn(|at| self.bytes[&(fold.base, at as u64)]));
        let own = (view.own_from().0..at.0).map(|at| self.bytes[&(view.id, at)]);
        own.fold(base.map_or(0, u64::from_be_bytes), changed)
    }

    fn begin(&mut self, at: Offset, rewind: Option<pb::Rewind>) {
        self.accept(Command::BeginFold(BeginFold {
            journal: name(),
            epoch: None,
            cuts: Some(self.journal().end_cuts()),
            at,
            rewind,
        }));
    }

    fn step(&mut self, step: &Step) {
        let (now, epoch) = (self.model.now, self.model.epoch);
        match *step {
            Step::Append(record) => {
                self.accept(open_journal(&name().to_string(), epoch, None));
                let journal = self.journal();
                let append = Append {
                    journal: journal.id,
                    token: journal.token,
                    at: journal.tail,
                    data: vec![record; 40].into(),
                };
                self.accept(Command::Append(AppendBatch {
                    appends: vec![append],
                    at_unix_ms: now,
                }));
                let files = [record; 40].into_iter().fold(self.model.newest(), changed);
                self.model.files.push((now, files));
            }
            Step::Wait(ms) => self.model.now += ms,
            Step::TakeOver => {
                self.accept(take_over("j/a", None, RestorePoint::Latest));
                self.model.epoch += 1;
            }
            Step::Checkpoint => {
                let covered = [(VOLUME_JOURNAL, self.journal().tail.0)];
                self.accept(commit("j/a", epoch, self.bench.index, &covered));
            }
            Step::BeginFold if self.journal().tail > self.journal().own_from() => {
                self.begin(self.journal().tail, None);
                let files = self.model.newest();
                self.model.pending.get_or_insert((files, 0, false));
            }
            Step::BeginFold => {}
            Step::Bookmark | Step::MakeState | Step::DropStates => self.change_timeline(step),
            Step::BeginRewind(time) => {
                let (at, _) = self.model.files[time.index(self.model.files.len())];
                if let Some(mark) = self.history().marks.at(at).copied() {
                    let id = self.bench.index;
                    self.begin(
                        mark.offset,
                        Some(pb::Rewind {
                            id,
                            ..pb::Rewind::default()
                        }),
                    );
                    self.model.pending = Some((self.files_at(mark.offset), 0, true));
                }
            }
            Step::Work | Step::WorkWrongly | Step::GiveUp => self.work(step),
            Step::Trim(cause, generation) => {
                let all = self
                    .history()
                    .with_next(self.journal())
                    .map(|(_, next)| next.0);
                let all: Vec<_> = all.chain([0, u64::MAX]).collect();
                self.accept(self.tend(tend::Step::Trim(Trim {
                    keep_from: all[generation.index(all.len())],
                    now_unix_ms: now,
                    cause: cause.into(),
                })));
                self.model.is_shortened |= cause != TrimCause::Age;
            }
            Step::Again => drop(self.last.clone().map(|command| self.apply(&command))),
        }
    }

    fn change_timeline(&mut self, step: &Step) {
        use pb::change_timeline::Change::{AddBookmark, DropState, MakeState};
        let changes: Vec<_> = match step {
            Step::Bookmark => {
                self.model.bookmarks.push(self.model.newest());
                vec![AddBookmark(pb::Bookmark {
                    name: format!("b{}", self.bench.index),
                    ..Default::default()
                })]
            }
            Step::MakeState => {
                let baseless = self.history().baseless_bookmarks(self.journal());
                baseless
                    .map(|it| {
                        MakeState(pb::Moment {
                            position: it.position,
                            unix_ms: 0,
                        })
                    })
                    .collect()
            }
            _ => self
                .history()
                .timeline
                .states
                .iter()
                .map(|it| DropState(it.base))
                .collect(),
        };
        for change in changes {
            self.accept(Command::ChangeTimeline(ChangeTimeline {
                worker: name().owner,
                at_unix_ms: self.model.now,
                change,
            }));
        }
        if let Some(moment) = self.history().timeline.making {
            let files = self.files_at(Offset(moment.position));
            self.model.pending.get_or_insert((files, 0, false));
        }
    }

    fn work(&mut self, step: &Step) {
        let Some((files, halves, is_rewind)) = self.model.pending else {
            return;
        };
        let pending = self.history().pending.clone().unwrap();
        let (base, made) = (pending.base.0, files.to_be_bytes());
        let is_wrong = matches!(step, Step::WorkWrongly);
        let crc32c = |halves: usize| crc32c::crc32c(&made[..4 * halves]) ^ u32::from(is_wrong);
        let command = self.tend(match (step, halves) {
            (Step::GiveUp, _) => tend::Step::Report(Report {
                base,
                problem: "a test".into(),
            }),
            (_, 2) => tend::Step::Finish(Finish {
                base,
                base_end: 8,
                crc32c: crc32c(2),
                own_from: pending.at.0,
            }),
            _ => tend::Step::Extend(Extend {
                base,
                at: 4 * halves as u64,
                data: Bytes::copy_from_slice(&made[4 * halves..][..4]),
                crc32c_before: crc32c(halves),
                crc32c: crc32c(halves + 1),
            }),
        });
        if is_wrong {
            return assert!(!self.apply(&command));
        }
        self.model.pending = Some((files, halves + 1, is_rewind));
        if halves == 2 || matches!(step, Step::GiveUp) {
            self.model.pending = None;
        }
        self.accept(command);
        if halves == 2 && matches!(step, Step::Work) {
            self.seen[usize::from(is_rewind)] += 1;
            if is_rewind {
                self.rewound(files);
            }
        }
    }

    fn rewound(&mut self, files: u64) {
        let undo = self.history().rewound.unwrap().undo_unix_ms;
        if let Some(mark) = self.history().marks.at(undo) {
            assert_eq!(
                self.files_at(mark.offset),
                self.model.newest(),
                "it can be undone"
            );
        } else {
            assert!(self.model.is_shortened);
        }
        self.model.bookmarks.push(self.model.newest());
        self.model.now = undo + 1;
        self.model.files.push((self.model.now, files));
        self.model.epoch += 1;
    }

    fn check(&mut self) {
        let (state, model) = (&self.bench.state, &self.model);
        assert_eq!(self.store.load(state.counters()), *state);
        let worker = state.worker(&name().owner).unwrap();
        assert_eq!(worker.epoch.0, model.epoch);
        assert_eq!(state.kept_bytes(worker), self.bytes.len() as u64);
        assert_eq!(self.history().pending.is_some(), model.pending.is_some());
        assert_eq!(self.files_at(self.journal().tail), model.newest());
        for checkpoint in worker.checkpoints.values() {
            self.files_at(checkpoint.covered(self.journal().id));
        }
        let positions = Vec::from_iter(
            self.history()
                .timeline
                .bookmarks
                .iter()
                .map(|it| Offset(it.position)),
        );
        assert_eq!(
            Vec::from_iter(positions.iter().map(|at| self.files_at(*at))),
            model.bookmarks
        );
        self.seen[3] +=
            positions.partition_point(|at| *at < self.history().kept_from(self.journal()));
        let mut out_of_reach = 0;
        let mut seconds: Vec<_> = model
            .files
            .iter()
            .map(|(at, _)| at.next_multiple_of(1000))
            .collect();
        seconds.dedup();
        for second in seconds {
            let is_kept = second + KEEP_MS >= model.now && !model.is_shortened;
            match self.history().marks.at(second) {
                Some(mark) => assert_eq!(
                    Some((mark.unix_ms, self.files_at(mark.offset))),
                    model.at(second)
                ),
                None if is_kept => panic!("{second} is out of reach"),
                None => out_of_reach += 1,
            }
        }
        self.seen[2] += out_of_reach;
    }
}

#[test]
fn every_second_in_reach_has_the_files_that_the_model_had() {
    let config = Config {
        cases: 128,
        failure_persistence: None,
        ..Config::default()
    };
    let seen = RefCell::new([0; 4]);
    let outcome = TestRunner::new(config).run(&steps(), |steps| {
        let mut run = Run::new();
        for step in &steps {
            run.step(step);
            run.check();
        }
        seen.replace_with(|seen| std::array::from_fn(|at| seen[at] + run.seen[at]));
        Ok(())
    });
    outcome.unwrap_or_else(|failure| panic!("{failure}"));
    assert!(seen.borrow().iter().all(|times| *times > 20), "{seen:?}");
}

#[test]
fn a_base_that_stays_for_a_bookmark_has_its_date() {
    let mut run = Run::new();
    let bookmarked = run.model.now;
    let fold = [Step::BeginFold, Step::Work, Step::Work, Step::Work];
    let later = [Step::Wait(5_000), Step::Append(1)];
    for step in [&[Step::Bookmark][..], &fold, &later, &fold].concat() {
        run.step(&step);
    }
    run.accept(run.tend(tend::Step::Trim(Trim {
        keep_from: u64::MAX,
        now_unix_ms: run.model.now + KEEP_MS,
        cause: TrimCause::Age.into(),
    })));
    assert_eq!(run.history().timeline.states[0].unix_ms, bookmarked);
}

#[test]
fn a_date_that_goes_back_deletes_no_mark_and_is_doubted() {
    let mut run = Run::new();
    for now in [1_002_000, 5, 1_005, 1_004_000, 1_006_000] {
        run.model.now = now;
        run.step(&Step::Append(1));
    }
    let history = run.history();
    assert_eq!(
        [1_000_000, 1_002_000].map(|at| history.marks.at(at).unwrap().offset.0),
        [40, 80]
    );
    let doubted = [40, 80, 120, 160, 200].map(|at| history.doubts(Offset(at), Offset(at + 40)));
    assert_eq!(doubted, [false, true, true, true, false]);
}

#[test]
fn no_change_after_a_setback_passes_for_an_earlier_one() {
    let mut run = Run::new();
    for now in [1_002_000, 5] {
        run.model.now = now;
        run.step(&Step::Append(1));
    }
    let worker = run.bench.state.workers().next().unwrap().name.clone();
    run.accept(Command::ChangeTimeline(ChangeTimeline {
        worker,
        at_unix_ms: 2_000,
        change: pb::change_timeline::Change::Redate(2_000),
    }));
    for (case, position, unix_ms, asked, now, limit) in [
        (
            "redated, before the peak",
            80,
            2_000,
            1_001_000,
            2_000_000,
            Some(0),
        ),
        (
            "redated, after the peak",
            80,
            2_000,
            1_003_000,
            2_000_000,
            None,
        ),
        (
            "by the late clock",
            120,
            2_000,
            1_003_000,
            2_000_000,
            Some(80),
        ),
        ("put right", 160, 1_004_000, 1_005_000, 2_000_000, None),
        ("the clock was ahead", 160, 3_000, 4_000, 5_000, None),
    ] {
        let state = pb::Moment { position, unix_ms };
        assert_eq!(
            run.history().dating.limit(state, asked, now),
            limit,
            "{case}"
        );
    }
}

#[test]
fn a_restored_cluster_misses_the_time_from_its_backup_to_the_first_takeover() {
    let mut run = Run::new();
    let members = run.bench.state.members().map(|it| it.node).collect();
    run.accept(Command::RaiseVersion(RaiseVersion {
        to: ClusterVersion::NEWEST,
        members,
        skip_epochs: crate::domain::token::EPOCHS_SKIPPED,
    }));
    run.accept(Command::NoteRestore(NoteRestore {
        complete_unix_ms: 1_000,
        at_unix_ms: 2_000,
    }));
    let missed =
        |run: &Run| [500, 1_500, 2_500, 3_500].map(|at| run.history().dating.has_missed(at));
    assert_eq!(missed(&run), [false, true, false, false]);
    for now in [3_000, 4_000] {
        let mut takeover = take_over("j/a", None, RestorePoint::Latest);
        *takeover.date_mut().unwrap() = now;
        run.accept(takeover);
        assert_eq!(missed(&run), [false, true, true, false]);
    }
}

#[test]
fn a_restored_cluster_finishes_no_rewind() {
    let mut run = Run::new();
    run.begin(Offset(20), Some(pb::Rewind::default()));
    for (skip_epochs, goes_on) in [(0, true), (1, false)] {
        let members = run.bench.state.members().map(|it| it.node).collect();
        run.accept(Command::RaiseVersion(RaiseVersion {
            to: ClusterVersion::NEWEST,
            members,
            skip_epochs,
        }));
        assert_eq!(run.history().pending.is_some(), goes_on);
    }
}
