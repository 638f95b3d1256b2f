//! `dos-cluster serve`: one node, until a signal.

use std::{
    future::Future, io::ErrorKind, os::unix::process::CommandExt, path::PathBuf, process::Command,
};

use clap::Args;

use super::{gateway, service_manager, setting_flags::SettingFlags};
use crate::{
    backup::{
        archive,
        rehearsal::{self, Rehearse},
    },
    client::{Client, ClientOptions},
    console::{
        Exit, Failure, exit,
        lifeline::{Lifeline, UntilStdinCloses},
        log::{self, LogFormatArgument},
        signals::Signals,
    },
    env::{fs, task},
    gateway::Admission,
    node::{
        Fault, Node, NodeConfig,
        config::{ConfigFaults, ConfigLayer},
    },
    quote::quoted,
    storage::{StorageError, identity::begins_anew},
};

/// Run a server
///
/// A new server waits for `init` or `join`. A member of a cluster continues where it stopped.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster serve --data-dir /var/lib/dos-cluster
  dos-cluster serve --config /etc/dos-cluster.toml
  dos-cluster serve --data-dir ./n1 --listen 0.0.0.0:7420 --advertise n1.example.org:7420 \\
      --peer-listen 0.0.0.0:7421 --advertise-peer n1.example.org:7421 --certs certs/n1.example.org

Every setting can also be given in the file (data_dir = \"...\") or as an environment variable
(DOS_CLUSTER_DATA_DIR). A flag overrides the environment, which overrides the file. Logs go to
stderr. SIGTERM and SIGINT stop the node gracefully: it hands leadership over and finishes open
requests. A second signal stops it at once.")]
pub(super) struct Serve {
    /// TOML file with settings
    #[arg(
        long,
        value_name = "FILE",
        env = "DOS_CLUSTER_CONFIG",
        hide_env_values = true
    )]
    config: Option<PathBuf>,
    #[command(flatten)]
    flags: SettingFlags,
    /// Log filter: a level, or directives such as info,dos_cluster::raft=debug
    #[arg(
        long,
        value_name = "FILTER",
        env = "DOS_CLUSTER_LOG",
        default_value = "info,openraft=error,openraft::raft=off,openraft::core::heartbeat=off"
    )]
    log: String,
    #[command(flatten)]
    pub(super) format: LogFormatArgument,
    #[command(flatten)]
    until_stdin_closes: UntilStdinCloses,
    /// This server belongs to a cluster of `dos-cluster dev`
    #[arg(long, hide = true)]
    dev: bool,
}

impl Serve {
    pub(super) async fn run(self) -> Result<Exit, Failure> {
        let variables = std::env::vars_os();
        let variables = variables.filter_map(|(name, value)| {
            Some((
                name.into_string().ok()?,
                value.to_string_lossy().into_owned(),
            ))
        });
        let config = self.node_config(ConfigLayer::from_environment(variables))?;
        let archive = archive::upload::open(&config)?;
        log::start(&self.log)?;
        abort_on_panic();
        task::waits::report();
        gateway::raise_open_files();
        let mut stop = Stop {
            signals: Signals::install()?,
            lifeline: self.until_stdin_closes.watch()?,
        };
        tracing::info!(version = env!("CARGO_PKG_VERSION"), data_dir = %config.data_dir.display(), "starting");
        if let Some(archive) = &archive {
            archive::upload::check_encryption(archive, &config).await?;
        }
        let admission = Admission::of(config.insecure);
        let legacy = gateway::bind_for_node(&config.legacy_listen, admission).await?;
        let (data_dir, job) = (&config.data_dir, config.legacy_job.clone());
        let node = tokio::select! {
            started = Node::start(config.clone()) => started.map_err(|fault| fatal(&fault))?,
            () = stop.next() => return Ok(Exit::Done),
        };
        node.set_dev(self.dev);
        let endpoint = own_endpoint(&config.client_listen, node.client_address());
        start_archive_and_rehearsals(&node, &config, archive, &endpoint)?;
        let gateway = legacy
            .map(|listener| {
                gateway::start(
                    (listener, admission),
                    &[endpoint],
                    node.own_dialer(),
                    job,
                    false,
                )
            })
            .transpose()?;
        if let Some(gateway) = &gateway {
            node.show_metrics_beside(gateway.metrics());
        }
        service_manager::follow(&node);
        let mut second = Signals::install()?;
        let run = node.run(async move {
            stop.next().await;
            if let Some(gateway) = gateway
                && let Err(failure) = gateway::stop_in_order(gateway).await
            {
                tracing::info!("{}", failure.message);
            }
        });
        let ended = run_until(run, async move {
            // The first signal is the drain's.
            second.next().await;
            second.next().await;
        })
        .await;
        if ended.is_err() && begins_anew(data_dir) {
            return Err(start_again());
        }
        ended
    }

    /// What all the sources come to.
    fn node_config(&self, environment: ConfigLayer) -> Result<NodeConfig, Failure> {
        let file = match &self.config {
            Some(path) => {
                let bytes = fs::read(path).map_err(|error| Failure {
                    exit: Exit::Usage,
                    ..exit::cannot("read", path, &error)
                })?;
                let text = String::from_utf8(bytes).map_err(|error| {
                    let at = error.utf8_error().valid_up_to();
                    Failure::usage(format!(
                        "cannot use {}: it has invalid UTF-8 at byte {at}",
                        path.display()
                    ))
                })?;
                ConfigLayer::from_toml(path, &text)
            }
            None => ConfigLayer::default(),
        };
        NodeConfig::from_layers([file, environment, self.flags.0.clone()])
            .map_err(|faults| config_failure(&faults))
    }
}

fn start_archive_and_rehearsals(
    node: &Node,
    config: &NodeConfig,
    archive: Option<archive::Archive>,
    endpoint: &str,
) -> Result<(), Failure> {
    if let Some(archive) = &archive {
        let client =
            Client::with_dialer(ClientOptions::new([endpoint.to_owned()]), node.own_dialer())?;
        archive::upload::start(archive.clone(), config, node.archive_feed(), client);
    }
    if let Some(every) = config.rehearse_every {
        let rehearse = Rehearse {
            endpoint: endpoint.to_owned(),
            dir: config.data_dir.join("rehearsal"),
            failures: config.data_dir.join("rehearsal-failures"),
            every,
            archive: archive.map(|it| (it, node.archive_feed())),
        };
        rehearsal::start(rehearse, node.own_dialer(), node.rehearsals())?;
    }
    Ok(())
}

/// The address at which this process reaches its own node: the one listened on, because the advertised one may not lead here.
fn own_endpoint(listen: &str, advertised: &str) -> String {
    let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
    let Some((host, asked)) = listen.rsplit_once(':') else {
        return advertised.to_owned();
    };
    let port = match asked {
        "0" => port(advertised).unwrap_or_default(), // has the bound port, unless another address is set
        asked => asked.to_owned(),
    };
    match host {
        "0.0.0.0" => format!("127.0.0.1:{port}"),
        "[::]" => format!("[::1]:{port}"),
        host => format!("{host}:{port}"),
    }
}

fn config_failure(faults: &ConfigFaults) -> Failure {
    Failure::usage(faults.to_string()).try_next("dos-cluster serve --help")
}

/// A node that cannot start or go on. What to do hangs on what the system said.
fn fatal(fault: &Fault) -> Failure {
    match fault {
        Fault::Listen {
            address,
            purpose,
            flag,
            source,
        } if source.kind() != ErrorKind::AddrInUse => {
            let message = format!("cannot listen on {address} for {purpose}: {source}");
            let next = match source.kind() {
                ErrorKind::AddrNotAvailable => "it must be an address of this machine",
                ErrorKind::PermissionDenied => {
                    "only root may use a port below 1024: choose another"
                }
                _ => "check the name: it must resolve to an address of this machine",
            };
            Failure::error(format!("{message}; {next}")).try_next(format!("another --{flag}"))
        }
        Fault::Storage(StorageError::Io {
            operation,
            path,
            source,
        }) if source.kind() == ErrorKind::PermissionDenied => Failure::error(format!(
            "cannot {operation} {}: {source}; check its owner and permissions",
            path.display()
        )),
        Fault::Unprotected { is_http, host, .. } => {
            let cure = match host.as_deref().map(quoted) {
                Some(host) => format!(
                    "`dos-cluster certs create --dir certs {host}`, once and with the names of all servers, and then add --certs certs/{host}"
                ),
                None => "--tls-mode require".to_owned(),
            };
            Failure::usage(fault.to_string())
                .try_next(cure)
                .try_next(match is_http {
                    true => "add --http-auth none, to show the page and the metrics to everybody",
                    false => "add --insecure (in a file: insecure = true), if you trust everybody on that network, or to upgrade a running cluster that has no TLS",
                })
        }
        Fault::OldMember(_) => Failure::usage(fault.to_string()),
        Fault::Certificate(why) => Failure::usage(why),
        _ => Failure::error(fault.to_string()),
    }
}

/// Runs the node to its end, or, at `hurry`, no further.
async fn run_until(
    run: impl Future<Output = Result<(), Fault>>,
    hurry: impl Future<Output = ()>,
) -> Result<Exit, Failure> {
    tokio::select! {
        ended = run => match ended {
            Ok(()) => Ok(Exit::Done),
            Err(fault) => Err(fatal(&fault)),
        },
        () = hurry => Err(Failure::error("a second signal stopped the server before its graceful \
             shutdown had finished; no acknowledged write is lost")),
    }
}

/// Replaces this process by a new one with the same arguments. Returns only if that fails.
fn start_again() -> Failure {
    tracing::info!("starting again, with an empty log and state");
    log::flush();
    // After a package upgrade the path ends in "(deleted)", but the link still opens this program.
    let program = std::env::current_exe().ok().filter(|it| it.exists());
    let error = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()))
        .arg0(std::env::args_os().next().unwrap_or_default())
        .args(std::env::args_os().skip(1))
        .exec();
    Failure::error(format!("cannot restart the node: {error}")).try_next("start the node again")
}

/// A panic is a bug; a node that has met one must not go on answering.
fn abort_on_panic() {
    let unfiltered = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if tracing::enabled!(tracing::Level::ERROR) {
            let backtrace = std::backtrace::Backtrace::force_capture();
            tracing::error!(%panic, %backtrace, "this node met a bug and aborts");
        } else {
            unfiltered(panic);
        }
        log::flush();
        std::process::abort();
    }));
}

/// What ends the node in order.
struct Stop {
    signals: Signals,
    lifeline: Lifeline,
}

impl Stop {
    async fn next(&mut self) {
        tokio::select! {
            () = self.signals.next() => {}
            () = self.lifeline.closed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Only {
        #[command(flatten)]
        serve: Serve,
    }

    const SAMPLE: &str = include_str!("../../deploy/dos-cluster.toml");

    /// The arguments of each `serve` in `deploy/`.
    fn deployed() -> Vec<Vec<String>> {
        let unit = include_str!("../../deploy/dos-cluster.service").lines();
        let unit = unit.filter_map(|line| line.strip_prefix("ExecStart=dos-cluster "));
        let compose = include_str!("../../deploy/compose.yaml").lines();
        let compose = compose.filter_map(|line| line.trim().strip_prefix("command: "));
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect();
        let mut found: Vec<Vec<String>> = unit.chain(compose).map(words).collect();
        let image = include_str!("../../deploy/Containerfile").lines();
        let image = image.filter_map(|line| line.strip_prefix("CMD "));
        found.extend(image.map(|words| serde_json::from_str(words).unwrap()));
        found
    }

    /// The sample with those lines uncommented that it says must be.
    fn for_several_machines() -> String {
        let wanted = ["listen", "peer_listen", "advertise", "advertise_peer"];
        let lines = SAMPLE.lines().filter_map(|line| line.strip_prefix("# "));
        let lines = lines.filter(|line| {
            let key = line.split_once(" = ").map(|(key, _)| key);
            key.is_some_and(|key| wanted.contains(&key))
        });
        lines.map(|line| format!("{line}\n")).collect()
    }

    #[test]
    fn as_it_is_the_sample_of_a_configuration_leaves_a_node_to_its_own_machine() {
        let sample = ConfigLayer::from_toml("dos-cluster.toml".as_ref(), SAMPLE);
        let config = NodeConfig::from_layers([sample]).unwrap();
        assert_eq!(config, NodeConfig::default());
    }

    #[test]
    fn every_node_of_deploy_has_a_command_line_and_settings_that_are_right() {
        let deployed = deployed();
        // The unit, the three nodes of Compose, and the image.
        let hosts = ["0.0.0.0", "0.0.0.0", "0.0.0.0", "0.0.0.0", "[::]"];
        assert_eq!(deployed.len(), hosts.len(), "{deployed:?}");
        for (words, host) in deployed.into_iter().zip(hosts) {
            assert_eq!(words[0], "serve");
            let mut serve = Only::try_parse_from(&words)
                .unwrap_or_else(|error| panic!("{words:?}: {error}"))
                .serve;
            let file = match serve.config.take() {
                Some(path) => ConfigLayer::from_toml(&path, &for_several_machines()),
                None => ConfigLayer::default(),
            };
            // What the image leaves to whoever runs it.
            let advertised = ["ADVERTISE", "ADVERTISE_PEER", "ADVERTISE_HTTP"];
            let variables =
                advertised.map(|name| (format!("DOS_CLUSTER_{name}"), "n1:1".to_owned()));
            let layers = [
                file,
                ConfigLayer::from_environment(variables),
                serve.flags.0,
            ];
            let config = NodeConfig::from_layers(layers).unwrap();
            assert_eq!(config.client_listen, format!("{host}:7420"));
            assert_eq!(config.data_dir.to_str(), Some("/var/lib/dos-cluster"));
        }
    }

    fn listen(kind: ErrorKind) -> Failure {
        fatal(&Fault::Listen {
            address: "n1:7420".to_owned(),
            purpose: "clients",
            flag: "listen",
            source: kind.into(),
        })
    }

    #[test]
    fn what_a_node_that_cannot_start_is_told_to_do_fits_the_cause() {
        assert!(
            listen(ErrorKind::AddrInUse)
                .message
                .contains("another node running")
        );
        let elsewhere = listen(ErrorKind::AddrNotAvailable).message;
        assert!(
            elsewhere.ends_with("it must be an address of this machine"),
            "{elsewhere}"
        );
        let unknown = listen(ErrorKind::Other).message;
        assert!(unknown.contains("check the name"), "{unknown}");
        for failure in [elsewhere, unknown] {
            assert!(!failure.contains("another node"), "{failure}");
        }
        let denied = fatal(&Fault::Storage(StorageError::Io {
            operation: "open",
            path: "/d/LOCK".into(),
            source: ErrorKind::PermissionDenied.into(),
        }));
        assert_eq!(
            denied.message,
            "cannot open /d/LOCK: permission denied; check its owner and permissions"
        );
    }

    #[test]
    fn file_environment_and_flags_come_together_and_faults_exit_with_2() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dos.toml");
        let file = fs::open_or_create(&path).unwrap();
        fs::write_all_at(&file, b"heartbeat = '100ms'\nlisten = 'a:1'\n", 0).unwrap();
        let path = path.to_str().unwrap();
        let serve = Only::try_parse_from(["x", "--config", path, "--listen", "b:2"])
            .unwrap()
            .serve;
        let config = serve.node_config(ConfigLayer::default()).unwrap();
        assert_eq!(config.client_listen, "b:2");
        assert_eq!(config.heartbeat.as_millis(), 100);

        let bad = [("DOS_CLUSTER_HEARTBEAT".to_owned(), "never".to_owned())];
        let failure = serve
            .node_config(ConfigLayer::from_environment(bad))
            .unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(
            failure.message.contains("DOS_CLUSTER_HEARTBEAT"),
            "{}",
            failure.message
        );
    }
}
