//! Volumes, bind mounts and small disks for one command: in a mount namespace of its own, which takes them with it.

use std::{
    ffi::OsStr,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use crate::cli::{CliOutput, binary, run};

/// Whether this user may mount something; says so if not.
#[must_use]
pub fn are_allowed() -> bool {
    let may_mount = "mount -t tmpfs none /mnt";
    let tried = Command::new("unshare")
        .args(["--mount", "sh", "-c", may_mount])
        .output();
    let is_allowed = tried.as_ref().is_ok_and(|tried| tried.status.success());
    if !is_allowed {
        let said = tried.map_or_else(
            |error| error.to_string(),
            |tried| String::from_utf8_lossy(&tried.stderr).into_owned(),
        );
        crate::skip(crate::Need::Root, &format!("cannot mount: {said}"));
    }
    is_allowed
}

/// Makes an empty disk of so many bytes, in a file.
///
/// # Panics
/// When that fails.
pub fn make_disk(image: &Path, bytes: u64) {
    File::create(image).unwrap().set_len(bytes).unwrap();
    let mut command = Command::new("mkfs.ext4");
    let made = command.args(["-q", "-F", "-m", "0"]).arg(image).status();
    assert!(
        made.unwrap().success(),
        "no file system in {}",
        image.display()
    );
}

/// Runs a shell script that may mount what it likes. In it, `$BIN` is the program under test, and `$1` and so on are `arguments`.
/// Says so and answers `None` where this user may not mount anything.
///
/// # Panics
/// When it hangs.
pub async fn with_mounts(
    endpoints: &str,
    script: &str,
    arguments: &[impl AsRef<OsStr>],
) -> Option<CliOutput> {
    if !are_allowed() {
        return None;
    }
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-ec", script, "sh"])
        .args(arguments)
        .env("BIN", binary())
        .env("DOS_CLUSTER_ENDPOINTS", endpoints);
    Some(run(command, &[]).await)
}

/// A machine as services find it: disks that outlast a process, and a user who is not root. Its mounts end with it.
#[derive(Debug)]
pub struct Host {
    namespace: Child,
    dir: PathBuf,
}

impl Host {
    /// Makes one whose files are in `dir`, which its user may read and not write.
    ///
    /// # Panics
    /// Unless mounts [are allowed](are_allowed).
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        const SETUP: &str = r#"chmod 755 .; touch binary; mount --bind "$0" binary
            printf '#!/bin/sh\nexec nsenter -t %s -m -S 1234 -G 1234 %s/binary "$@"\n' $$ "$PWD" > as-user
            chmod +x as-user; echo; exec cat"#;
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", SETUP])
            .arg(binary())
            .current_dir(dir);
        let mut namespace = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        namespace
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut [0])
            .unwrap();
        let dir = dir.to_owned();
        Self { namespace, dir }
    }

    /// The program under test, run by the user on this machine.
    #[must_use]
    pub fn program(&self) -> PathBuf {
        self.dir.join("as-user")
    }

    /// Runs a shell script as root in the machine's directory, and returns what it prints. In it `./as-user` and `./binary` are the
    /// program, and `disk DIR [OPTION..]` mounts a new ext4 of 256 MiB that belongs to the user.
    ///
    /// # Panics
    /// When the script fails.
    pub async fn sh(&self, script: &str) -> String {
        const PRELUDE: &str = r#"cd "$0"; disk() {
            at=$1; shift; image=$(mktemp -p .); truncate -s 256M $image; mkfs.ext4 -q -F -m 0 "$@" $image
            mkdir -p $at; mount -o loop $image $at; chown 1234:1234 $at
        }"#;
        let mut command = crate::cli::command_of("nsenter".as_ref());
        command.args(["-t", &self.namespace.id().to_string(), "-m", "sh", "-exc"]);
        command.arg(format!("{PRELUDE}\n{script}")).arg(&self.dir);
        run(command, &[]).await.done().stdout
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.namespace.kill().ok();
        self.namespace.wait().ok();
    }
}

/// Compiles `share.c`, which stands in for a network share, into `dir`; returns the value for `LD_PRELOAD`.
///
/// # Panics
/// When that fails.
pub async fn share_library(dir: &Path) -> PathBuf {
    let library = dir.join("share.so");
    let mut command = Command::new("cc");
    command
        .args(["-shared", "-fPIC", "-x", "c", "-", "-o"])
        .arg(&library);
    let _ = run(command, include_bytes!("share.c")).await.done();
    library
}
