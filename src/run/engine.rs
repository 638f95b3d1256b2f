//! Finds out whether a command is only the client of an engine, such as Docker or systemd, that runs the real program. The guard can
//! neither freeze nor kill such a program, so it needs [`--kill-command`](super::kill).
//!
//! The search follows wrappers, `sh -c` and shell scripts. It expands no variables, and reads no other language.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use super::Run;
use crate::env::fs;

/// The program through which users reach an engine.
#[derive(Debug)]
struct Client {
    name: &'static str,
    /// The subcommands that start something. Empty: every call does.
    verbs: &'static [&'static str],
    /// An example of a `--kill-command`.
    kill: &'static str,
}

const CONTAINER_VERBS: &[&str] = &[
    "attach", "deploy", "exec", "play", "restart", "run", "start", "up",
];
const SERVICE_VERBS: &[&str] = &["restart", "start"];
const MACHINE_VERBS: &[&str] = &["exec", "launch", "restart", "shell", "start"];

const fn client(name: &'static str, verbs: &'static [&'static str], kill: &'static str) -> Client {
    Client { name, verbs, kill }
}

#[rustfmt::skip]
static CLIENTS: [Client; 18] = [
    client("crictl", CONTAINER_VERBS, "crictl rm -f ID"),
    client("ctr", CONTAINER_VERBS, "ctr task rm -f NAME"),
    client("docker", CONTAINER_VERBS, "docker rm -f NAME"),
    client("docker-compose", CONTAINER_VERBS, "docker-compose -p NAME down -t 0"),
    client("incus", MACHINE_VERBS, "incus stop --force NAME"),
    client("kubectl", &["attach", "exec", "run"], "kubectl delete pod --ignore-not-found NAME"),
    client("lxc", MACHINE_VERBS, "lxc stop --force NAME"),
    client("machinectl", MACHINE_VERBS, "machinectl terminate NAME"),
    client("nerdctl", CONTAINER_VERBS, "nerdctl rm -f NAME"),
    client("pm2", SERVICE_VERBS, "pm2 kill"),
    client("podman", CONTAINER_VERBS, "podman rm -f -t 0 NAME"),
    client("podman-compose", CONTAINER_VERBS, "podman-compose -p NAME down -t 0"),
    client("podman-remote", CONTAINER_VERBS, "podman-remote rm -f -t 0 NAME"),
    client("run0", &[], "systemctl stop UNIT"),
    client("supervisorctl", SERVICE_VERBS, "supervisorctl stop NAME"),
    client("systemctl", SERVICE_VERBS, "systemctl stop UNIT"),
    client("systemd-run", &[], "systemctl stop UNIT"),
    client("virsh", &["create", "start"], "virsh destroy NAME"),
];

const SHELLS: [&str; 9] = [
    ".", "ash", "bash", "dash", "ksh", "mksh", "sh", "source", "zsh",
];

/// Programs and words of the shell that are followed by a command.
#[rustfmt::skip]
const WRAPPERS: [&str; 34] = [
    "!", "{", "busybox", "chrt", "command", "do", "doas", "dumb-init", "elif", "else", "env", "eval", "exec", "flock", "gosu", "if", "ionice",
    "nice", "nohup", "runuser", "setpriv", "setsid", "sg", "stdbuf", "su", "sudo", "taskset", "then", "time", "timeout", "tini", "until",
    "while", "xargs",
];

const PRINTERS: [&str; 2] = ["echo", "printf"];

/// How much of a script is read, and through how many scripts the search goes.
const SCRIPT_BYTES_MAX: usize = 64 << 10;
const DEPTH_MAX: usize = 4;

/// A call of a client that starts the program.
#[derive(Debug)]
struct Start {
    client: &'static Client,
    /// Whether the engine is told to start the program again after a reboot.
    restarts: bool,
}

/// Gives the files that a program's name may stand for.
type Locate<'a> = &'a dyn Fn(&str) -> Vec<PathBuf>;

/// Says why a command could run on two hosts at once, if it could.
pub(crate) fn objection(
    command: &[OsString],
    has_kill_command: bool,
    locate: Locate<'_>,
) -> Option<String> {
    let Start { client, restarts } = find(command, locate)?;
    let Client { name, kill, .. } = client;
    if restarts {
        return Some(format!(
            "with --restart, {name} starts the program again after a reboot, without the mount \
             and beside the next primary; leave --restart out"
        ));
    }
    (!has_kill_command).then(|| {
        format!(
            "ending {name} does not end what it has started, so the program could run on two \
             hosts at once; add --kill-command with a command that ends it, such as '{kill}', or \
             'true' if {name} leaves nothing running"
        )
    })
}

/// The same on this host, for a program that starts in `workdir` or else in the current directory.
pub(super) fn objection_here(run: &Run, workdir: Option<&Path>) -> Option<String> {
    let locate = |name: &str| {
        let mut places = vec![workdir.unwrap_or(Path::new("")).join(name)];
        if let Some(path) = run.variables.path().filter(|_| !name.contains('/')) {
            places.extend(std::env::split_paths(&path).map(|it| it.join(name)));
        }
        // A distribution's scripts, such as apache2ctl, call systemctl in cases that do not apply here.
        let is_own = |it: &PathBuf| !it.starts_with("/usr/bin") && !it.starts_with("/usr/sbin");
        let files = places.iter().filter_map(|it| fs::canonicalize(it).ok());
        files.filter(is_own).collect()
    };
    objection(&run.command, run.kill.is_some(), &locate)
}

pub(super) fn is_client(name: &str) -> bool {
    CLIENTS.iter().any(|it| it.name == name)
}

/// The client that a command line itself starts.
pub(super) fn client_in(command: &[OsString]) -> Option<&'static str> {
    find(command, &|_| Vec::new()).map(|it| it.client.name)
}

fn find(command: &[OsString], locate: Locate<'_>) -> Option<Start> {
    let words: Vec<_> = command.iter().filter_map(|it| it.to_str()).collect();
    // The first word may be a wrapper that is not known here.
    let mut places = (0..words.len()).take_while(|at| !PRINTERS.contains(&words[*at]));
    let direct = places.find_map(|at| start_at(&words, at));
    direct.or_else(|| in_command(&words, locate, 0))
}

fn base_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

/// The start that begins with the word at this place.
fn start_at(words: &[&str], at: usize) -> Option<Start> {
    let (word, arguments) = words[at..].split_first()?;
    let client = CLIENTS.iter().find(|it| it.name == base_name(word))?;
    let follows_option = at > 0 && words[at - 1].starts_with("--") && words[at - 1] != "--";
    // As in `--data /var/lib/docker`.
    let is_value =
        word.contains('=') || follows_option && word.contains('/') && !word.contains("bin/");
    let starts = match client.verbs {
        // A scope stays a child of its caller.
        [] => !arguments.contains(&"--scope"),
        verbs => arguments.iter().any(|it| verbs.contains(it)),
    };
    let line = arguments.join("=");
    let restarts = ["--restart=always", "--restart=unless-stopped"]
        .iter()
        .any(|it| line.contains(it));
    (starts && !is_value).then_some(Start { client, restarts })
}

/// Searches one simple command, with the scripts that it runs.
fn in_command(words: &[&str], locate: Locate<'_>, depth: usize) -> Option<Start> {
    let first = words.iter().position(|it| !it.contains('='))?;
    let name = base_name(words[first]);
    let wraps = WRAPPERS.contains(&name) || SHELLS.contains(&name);
    let mut is_after_shell = false;
    for (at, word) in words.iter().enumerate().skip(first) {
        if PRINTERS.contains(word) || name == "command" && word.starts_with("-v") {
            break;
        }
        if at == first || wraps || words[at - 1] == "-c" {
            let found = start_at(words, at).or_else(|| match word.contains(char::is_whitespace) {
                true => in_script(word, locate, depth),
                false => None,
            });
            let script = || locate(word).iter().find_map(|it| read(it, is_after_shell));
            if let Some(start) = found.or_else(|| in_script(&script()?, locate, depth)) {
                return Some(start);
            }
        }
        is_after_shell |= SHELLS.contains(&base_name(word));
    }
    None
}

/// The text of a shell script. One that `is_given_to_shell` needs no first line that says so.
fn read(path: &Path, is_given_to_shell: bool) -> Option<String> {
    let mut bytes = vec![0; SCRIPT_BYTES_MAX];
    let file = path.is_file().then(|| fs::open(path).ok())??;
    let length = fs::read_at(&file, &mut bytes, 0).ok()?;
    let text = String::from_utf8_lossy(&bytes[..length]);
    let is_script = match text.lines().next()?.strip_prefix("#!") {
        Some(line) => line
            .split_whitespace()
            .any(|it| SHELLS.contains(&base_name(it))),
        None => is_given_to_shell && !text.contains('\0'),
    };
    is_script.then(|| text.into())
}

fn in_script(script: &str, locate: Locate<'_>, depth: usize) -> Option<Start> {
    if depth >= DEPTH_MAX {
        return None;
    }
    let script = script.replace("\\\n", " ");
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        let line = line.trim_start().split(" #").next().unwrap_or_default();
        if line.starts_with('#') {
            continue;
        }
        for command in line.split([';', '&', '|', '(', ')', '`']) {
            let words: Vec<_> = command.split_whitespace().map(unquoted).collect();
            if let Some(start) = in_command(&words, locate, depth + 1) {
                return Some(start);
            }
        }
        // A here-document often has help that shows such a command.
        let document = line
            .split_once("<<")
            .map(|(_, it)| it.trim_start_matches('-'));
        if let Some(end) = document.and_then(|it| it.split_whitespace().next())
            && let Some(length) = lines.clone().position(|it| it.trim() == unquoted(end))
        {
            lines.nth(length);
        }
    }
    None
}

fn unquoted(word: &str) -> &str {
    word.trim_matches(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_found_behind_wrappers_and_in_scripts_but_not_in_data() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("start", "#!/usr/bin/env bash\ncd /; . inner"),
            ("inner", "if true; then A=1 exec nerdctl \\\n run shop; fi"),
            ("loop", "#!/bin/sh\nloop"),
            (
                "help",
                "#!/bin/sh\n# docker run x\necho 'use docker run'\ncat <<-'END'\ndocker run x\n\tEND\napp",
            ),
        ] {
            let file = fs::open_or_create(&dir.path().join(name)).unwrap();
            fs::write_all_at(&file, text.as_bytes(), 0).unwrap();
        }
        let locate = |name: &str| vec![dir.path().join(name)];
        let words = |line: &str| line.split(',').map(OsString::from).collect::<Vec<_>>();
        for (command, client) in [
            ("/usr/bin/docker,run,shop", Some("docker")),
            ("sudo,podman,--url,unix:///run/p,run,shop", Some("podman")),
            ("sh,-c,cd /etc&&exec docker compose up", Some("docker")),
            ("sh,-ec,A=1 \"docker\" start -a shop", Some("docker")),
            ("su,shop,-c,sh -c 'docker exec shop app'", Some("docker")),
            ("unknown,--quiet,/bin/docker,run,shop", Some("docker")),
            ("env,A=1,systemd-run,--wait,app", Some("systemd-run")),
            ("systemctl,start,--wait,shop", Some("systemctl")),
            ("./start", Some("nerdctl")),
            ("nice,sh,inner", Some("nerdctl")),
            ("systemd-run,--scope,app", None),
            ("registry,--root,/srv/docker,run", None),
            ("registry,--root=/srv/docker,run", None),
            ("sh,-c,docker pull shop; app run", None),
            ("sh,-c,echo docker run", None),
            ("grep,docker run,start", None),
            ("./help", None),
            ("./loop", None),
        ] {
            let found = find(&words(command), &locate).map(|it| it.client.name);
            assert_eq!(found, client, "{command}");
        }
        for (command, is_refused) in [
            ("docker,run,shop", false),
            ("docker,run,--restart,no,shop", false),
            ("docker,run,--restart,always,shop", true),
            ("sh,-c,docker run --restart=unless-stopped shop", true),
        ] {
            let objection = objection(&words(command), true, &locate);
            assert_eq!(objection.is_some(), is_refused, "{command}");
        }
    }
}
