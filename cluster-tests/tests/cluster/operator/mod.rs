//! The operator's actions, mixed at random. After each, a restore equals what was last acknowledged; only a worker whose directory is
//! lost together with the cluster goes back to what the backup or the surviving member has.
//!
//! `DOS_TEST_SEED` runs other seeds (`7`, or `7,8,9`), and `DOS_TEST_STEPS` another number of actions for each.

mod old_workers;
pub(crate) mod servers;
mod site;
mod went_back;

use dos_cluster_tests::{load::scramble, phase};
use site::{Files, Saved, Site};

const SEEDS: &str = "1,2";
const NODES: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Action {
    Fold,
    Retention,
    RemoveWorker,
    RestartWorker,
    ReplaceMember,
    Backup,
    /// Of any earlier backup: the worker was restored since.
    RestoreOldBackup,
    /// Of a backup that was made before the worker's last fold, under its present epoch.
    RestoreNewBackup,
    Recover,
}

const ACTIONS: [Action; 9] = [
    Action::Fold,
    Action::Retention,
    Action::RemoveWorker,
    Action::RestartWorker,
    Action::ReplaceMember,
    Action::Backup,
    Action::RestoreOldBackup,
    Action::RestoreNewBackup,
    Action::Recover,
];

struct Operator {
    site: Site,
    backups: Vec<Saved>,
    random: u64,
}

impl Operator {
    fn below(&mut self, end: usize) -> usize {
        self.random = scramble(self.random);
        usize::try_from(self.random % end as u64).unwrap()
    }

    async fn act(&mut self, action: Action) {
        match action {
            Action::Fold => self.site.fold().await,
            Action::Retention => {
                let count = self.below(5) as u64;
                self.site.keep_checkpoints(count).await;
                self.site.work().await;
            }
            Action::RemoveWorker => self.site.run(&["worker", "rm", "job/w", "--yes"]).await,
            Action::RestartWorker => {
                self.site.write("unacknowledged", 100_000);
                if self.below(2) == 0 {
                    self.site.dir.take().unwrap().close().await.unwrap();
                }
                self.site.open().await;
                self.site.work().await;
            }
            Action::ReplaceMember => {
                let place = self.below(NODES);
                self.site.replace_member(place).await;
                self.site.work().await;
            }
            Action::Backup => self.backups.push(self.site.backup().await),
            Action::RestoreOldBackup => {
                let nth = self.below(self.backups.len());
                self.restore_backup(nth).await;
            }
            Action::RestoreNewBackup => {
                self.backups.push(self.site.backup().await);
                self.site.fold().await;
                self.restore_backup(self.backups.len() - 1).await;
            }
            Action::Recover => {
                let (survivor, has) = (self.below(NODES), self.site.files.clone());
                self.site.cluster.converged().await;
                self.site.cluster.nodes[survivor].terminate().await;
                match self.below(2) {
                    0 => self.site.work().await,
                    _ => self.site.fold().await,
                }
                self.site.recover(survivor).await;
                self.go_on_after_loss(has).await;
            }
        }
    }

    async fn restore_backup(&mut self, nth: usize) {
        // Later ones are of a history that ends here.
        self.backups.truncate(nth + 1);
        self.site.restore_backup(&self.backups[nth]).await;
        self.go_on_after_loss(self.backups[nth].files.clone()).await;
    }

    async fn go_on_after_loss(&mut self, in_cluster: Files) {
        if self.below(4) == 0 {
            phase("the worker's directory is lost, too");
            (self.site.dir, self.site.files) = (None, in_cluster);
        } else {
            self.site.open().await;
            self.site.checkpoint().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_any_action_a_restore_equals_what_was_acknowledged() {
    let seeds = std::env::var("DOS_TEST_SEED").unwrap_or(SEEDS.into());
    let steps =
        std::env::var("DOS_TEST_STEPS").map_or(ACTIONS.len(), |steps| steps.parse().unwrap());
    for seed in seeds.split(',') {
        let mut site = Site::at_work(NODES).await;
        let mut operator = Operator {
            backups: vec![site.backup().await],
            site,
            random: seed.parse().unwrap(),
        };
        // Drawn like cards, so that even a short run has every action.
        let mut deck = Vec::new();
        for step in 1..=steps {
            if deck.is_empty() {
                deck.extend(ACTIONS);
            }
            let action = deck.swap_remove(operator.below(deck.len()));
            phase(&format!("DOS_TEST_SEED={seed}, step {step}: {action:?}"));
            operator.site.work().await;
            operator.act(action).await;
            operator.site.moves().await;
        }
        operator.site.finish().await;
    }
}
