//! The unit and the files that a worker has on each host. The unit is the same on all of them, so any host's can be put back on any other.

use std::{ffi::OsString, os::unix::ffi::OsStrExt};

use ring::digest::{SHA256, digest};

use super::line::{HOST, PER_HOST, RunCommand};
use crate::{
    domain::WorkerRef,
    pb,
    run::APP_VARIABLE,
    ssh::{
        helper::Step,
        unit::{self, Unit},
    },
};

/// What `run` gets beyond `--stop-timeout`, to make the last changes durable and to sync its copy.
const CLOSES_WITHIN_S: u64 = 120;
/// A shutdown must stop these after `run`, which keeps its lease until `--kill-command` has succeeded.
const ENGINES: &str = " docker.service containerd.service podman.service";
/// Gives a host that has only loopback for IPv4 the dummy address of RFC 7600, which leads nowhere else.
const ADD_IPV4: &str = "ExecStartPre=-+/bin/sh -c \"ip -4 -oneline address | grep -qvF ' 127.' || ip address add 192.0.0.8/32 dev lo scope host\"\n";

pub(in crate::ssh) struct Service {
    pub(super) worker: WorkerRef,
    pub(in crate::ssh) unit: Unit,
    pub(super) identity: String,
    /// The variables that differ between hosts, or over time.
    pub(super) variables: String,
    /// The directory with the unit of each version that a rollback can return to.
    pub(super) units: String,
    /// Left by releases up to 0.5.0: the last unit whose program has served, and the one before.
    pub(super) served: String,
    pub(super) previous: String,
    /// The directories with the versions of the application, and of the file of `--env-file`.
    pub(super) applications: String,
    pub(super) secrets: String,
}

/// What a unit has beside its command line.
pub(super) struct Setting<'a> {
    pub(super) user: &'a str,
    pub(super) home: &'a str,
    /// The paths of the application's copy, and of the file with its variables.
    pub(super) app: Option<&'a str>,
    pub(super) secrets: Option<&'a str>,
    /// Whether a host may lack the IPv4 address that `from=host` needs.
    pub(super) adds_ipv4: bool,
}

/// The value of `run --deploy`.
pub(crate) fn parse_stamp(text: &str) -> Result<pb::Deploy, String> {
    let parsed = text.split_once('-').and_then(|(serial, digest)| {
        Some(pb::Deploy {
            serial: serial.parse().ok()?,
            digest: u64::from_str_radix(digest, 16).ok()?,
        })
    });
    parsed.ok_or_else(|| {
        "expected SERIAL-DIGEST: a decimal number, `-` and a hexadecimal number".into()
    })
}

/// The deploy that has written a unit. That of 0.3.0 has zeros.
pub(super) fn stamp_of(text: &str) -> pb::Deploy {
    let given = unit::values(text, "--deploy").pop();
    given
        .and_then(|it| parse_stamp(&it).ok())
        .unwrap_or_default()
}

/// The path of a unit's application.
pub(super) fn app_of(text: &str) -> Option<String> {
    let app = text.lines().find_map(|it| {
        it.strip_prefix("Environment=")?
            .strip_prefix(APP_VARIABLE)?
            .strip_prefix('=')
    });
    app.map(String::from)
}

/// The files that a unit needs, and that `deploy` has put on its host.
pub(super) fn needs(text: &str) -> Vec<String> {
    app_of(text)
        .into_iter()
        .chain(unit::values(text, "--env-file"))
        .collect()
}

impl Service {
    pub(in crate::ssh) fn of(worker: WorkerRef) -> Self {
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
        let [identity, variables, units, served, previous, secrets] =
            ["pem", "env", "units", "served", "previous", "secrets"]
                .map(|kind| format!("/etc/dos-cluster/workers/{name}.{kind}"));
        Self {
            worker,
            unit: Unit(format!("dos-run-{name}.service")),
            identity,
            variables,
            units,
            served,
            previous,
            secrets,
            applications: format!("/opt/dos-cluster/{name}"),
        }
    }

    /// The unit, and its deploy. That has this `serial`, unless it gives the hosts the same as the `current` one.
    pub(super) fn text(
        &self,
        line: &RunCommand,
        setting: &Setting<'_>,
        serial: u64,
        current: Option<pb::Deploy>,
    ) -> (String, pb::Deploy) {
        let hash = digest(&SHA256, self.text_with(line, setting, None).as_bytes());
        let digest = hash
            .as_ref()
            .first_chunk()
            .copied()
            .map_or(0, u64::from_be_bytes);
        let deploy = current
            .filter(|it| it.digest == digest)
            .unwrap_or(pb::Deploy { serial, digest });
        (self.text_with(line, setting, Some(deploy)), deploy)
    }

    fn text_with(
        &self,
        line: &RunCommand,
        setting: &Setting<'_>,
        deploy: Option<pb::Deploy>,
    ) -> String {
        let secrets = setting.secrets.map(|it| format!("--env-file={it}"));
        let stamp = deploy.map(|it| format!("--deploy={}-{:016x}", it.serial, it.digest));
        let own = secrets.into_iter().chain(stamp).map(OsString::from);
        let flags = line.flags.iter().cloned().chain(own).map(|flag| {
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
            let with_variables = setting
                .secrets
                .map(|it| format!("dos-cluster run-guard --env-file={it} -- "));
            format!(
                "ExecStopPost=-{}/bin/sh -c {script}\n",
                with_variables.unwrap_or_default()
            )
        });
        unit::stamped(&format!(
            "[Unit]
Description=A program on files that dos-cluster keeps
After=network-online.target dos-cluster.service{engines}
Wants=network-online.target
RequiresMountsFor={dir}
StartLimitIntervalSec=0

[Service]
Type=notify
User={user}
Environment={home}
{app}EnvironmentFile={variables}
{before_start}ExecStart=dos-cluster run {words}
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
            engines = line.kill_command.as_ref().map_or("", |_| ENGINES),
            variables = self.variables,
            user = setting.user,
            home = unit::path_word(&format!("HOME={}", setting.home)),
            app = setting.app.map_or_else(String::new, |it| format!(
                "Environment={APP_VARIABLE}={it}\n"
            )),
            before_start = if setting.adds_ipv4 { ADD_IPV4 } else { "" },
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
            "# Each `dos-cluster deploy` replaces this file. Give the program its own variables with --env-file.\n\
             DOS_HOST={host}\nDOS_CLUSTER_ENDPOINTS={}\nDOS_CLUSTER_IDENTITY={}\n",
            endpoints.join(","),
            self.identity
        );
        [
            Step::write(&self.identity, pem, Some(user)),
            Step::write(&self.variables, &variables, None),
        ]
    }

    pub(super) fn saved_unit(&self, text: &str) -> String {
        format!("{}/{:016x}", self.units, stamp_of(text).digest)
    }

    pub(super) fn save_unit(&self, text: &str) -> Step {
        Step::write(&self.saved_unit(text), text, None)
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
        let mut steps = self.remove_unit(exists);
        steps.push(Step::run(&["rm", "-rf", &self.applications]));
        steps
    }

    /// Leaves the copies of the application.
    pub(super) fn remove_unit(&self, exists: bool) -> Vec<Step> {
        let stop = exists.then(|| Step::run(&["systemctl", "disable", "--now", &self.unit.0]));
        let files = Step::run(&[
            "rm",
            "-rf",
            &self.unit.path(),
            &self.identity,
            &self.variables,
            &self.units,
            &self.served,
            &self.previous,
            &self.secrets,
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
