//! The unit and the files that a worker has on each host. The unit is the same on all of them, so any host's can be put back on any other.

use std::os::unix::ffi::OsStrExt;

use super::line::{HOST, Line, PER_HOST};
use crate::{
    domain::WorkerRef,
    ssh::{
        helper::Step,
        unit::{self, Unit},
    },
};

/// What `run` gets beyond `--stop-timeout`, to make the last changes durable and to sync its copy.
const CLOSES_WITHIN_S: u64 = 120;

pub(super) struct Service {
    pub(super) worker: WorkerRef,
    pub(super) unit: Unit,
    pub(super) identity: String,
    /// The variables that differ between hosts, or over time.
    pub(super) variables: String,
    /// The last unit whose program has served.
    pub(super) served: String,
}

impl Service {
    pub(super) fn of(worker: WorkerRef) -> Self {
        let plain = |name: &str| -> String {
            name.chars()
                .take(64)
                .map(|c| {
                    if c.is_ascii_alphanumeric() || c == '-' {
                        c
                    } else {
                        '_'
                    }
                })
                .collect()
        };
        let mut name = format!(
            "{}.{}",
            plain(worker.job.as_str()),
            plain(worker.worker.as_str())
        );
        if name.replace('.', "/") != worker.to_string() {
            name += &format!(".{:08x}", crc32c::crc32c(worker.to_string().as_bytes()));
        }
        let [identity, variables, served] =
            ["pem", "env", "served"].map(|kind| format!("/etc/dos-cluster/workers/{name}.{kind}"));
        Self {
            worker,
            unit: Unit(format!("dos-run-{name}.service")),
            identity,
            variables,
            served,
        }
    }

    pub(super) fn text(&self, user: &str, line: &Line) -> String {
        let flags = line.flags.iter().map(|flag| {
            let word = unit::argument(flag.as_bytes());
            match PER_HOST
                .iter()
                .any(|it| flag.as_bytes().starts_with(it.as_bytes()))
            {
                true => word.replace(HOST, "${DOS_HOST}"),
                false => word,
            }
        });
        let command = line.command.iter().map(|it| unit::argument(it.as_bytes()));
        let words = flags
            .chain(["--".into()])
            .chain(command)
            .collect::<Vec<_>>()
            .join(" ");
        // When `run` is killed, systemd kills its guard too, which would have run the command.
        let after_kill = line.kill_command.as_ref().map_or_else(String::new, |it| {
            let script = format!("[ \"$EXIT_CODE\" != exited ] || exit 0; {it}");
            let script = unit::argument(script.as_bytes());
            format!("ExecStopPost=-/bin/sh -c {script}\n")
        });
        unit::stamped(&format!(
            "[Unit]
Description=A program on files that dos-cluster keeps
After=network-online.target dos-cluster.service
Wants=network-online.target
RequiresMountsFor={dir}
StartLimitIntervalSec=0

[Service]
Type=notify
User={user}
EnvironmentFile={variables}
ExecStart=dos-cluster run {words}
{after_kill}AmbientCapabilities={capability}
KillMode=mixed
OOMPolicy=continue
SuccessExitStatus=143
TimeoutStartSec=infinity
TimeoutStopSec={seconds}
Restart=always
RestartSec=2

[Install]
WantedBy=multi-user.target
",
            dir = unit::path_word(&line.dir.replace(char::is_control, "_")),
            variables = self.variables,
            capability = if line.has_low_port {
                "CAP_NET_BIND_SERVICE"
            } else {
                ""
            },
            seconds = line.stops_within.as_secs().saturating_add(CLOSES_WITHIN_S),
        ))
    }

    /// Lets a host reach the cluster. `host` is written as it stands before a port.
    pub(super) fn connect(
        &self,
        (host, user): (&str, &str),
        endpoints: &[String],
        pem: &str,
    ) -> [Step; 2] {
        let variables = format!(
            "# Each `dos-cluster deploy` replaces this file. Set the program's own variables with `systemctl edit`.\n\
             DOS_HOST={host}\nDOS_CLUSTER_ENDPOINTS={}\nDOS_CLUSTER_IDENTITY={}\n",
            endpoints.join(","),
            self.identity
        );
        [
            Step::write(&self.identity, pem, Some(user)),
            Step::write(&self.variables, &variables, None),
        ]
    }

    pub(super) fn start(&self, text: &str) -> Vec<Step> {
        let [enable, sync] = self.unit.enable();
        vec![
            Step::write(&self.unit.path(), text, None),
            enable,
            sync,
            self.unit.step("restart"),
        ]
    }

    pub(super) fn remove(&self, exists: bool) -> Vec<Step> {
        let stop = exists.then(|| Step::run(&["systemctl", "disable", "--now", &self.unit.0]));
        let files = Step::run(&[
            "rm",
            "-f",
            &self.unit.path(),
            &self.identity,
            &self.variables,
            &self.served,
        ]);
        stop.into_iter()
            .chain([files, Step::run(&["systemctl", "daemon-reload"])])
            .collect()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_worker_has_a_unit_of_its_own() {
        let long = format!("{0}/{0}", "é".repeat(127));
        let names = [
            "shop/web", "a.b/c", "a/b.c", "a_b/c", "a b/c", "a-b/c", "a/b-c", &long,
        ];
        let units = names.map(|it| super::Service::of(it.parse().unwrap()).unit.0);
        assert_eq!(units[0], "dos-run-shop.web.service");
        assert!(units.iter().all(|it| it.len() < 200 && it.is_ascii()));
        assert_eq!(std::collections::BTreeSet::from(units).len(), names.len());
    }
}
