//! Certificates, made by the command line.

use std::path::PathBuf;

use crate::cli;

/// The directory of a CA.
#[derive(Debug, Clone)]
pub struct Certs(pub PathBuf);

impl Certs {
    /// Runs `dos-cluster certs` on it.
    ///
    /// # Panics
    /// If that fails.
    pub fn run(&self, arguments: &[&str]) {
        let output = cli::command()
            .arg("certs")
            .args(arguments)
            .arg("--dir")
            .arg(&self.0)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Creates the CA; returns the admin's file.
    #[must_use]
    pub fn create(&self) -> PathBuf {
        self.run(&["create", "node1"]);
        self.0.join("admin.pem")
    }

    /// The folder of a node, which is issued if there is none.
    #[must_use]
    pub fn node(&self, name: &str) -> PathBuf {
        if !self.0.join(name).exists() {
            self.run(&["issue", "--role", "node", name]);
        }
        self.0.join(name)
    }

    /// Issues `NAME.pem`. `role` is what follows `--role`, such as `writer --job orders`.
    #[must_use]
    pub fn issue(&self, name: &str, role: &str) -> PathBuf {
        let path = self.0.join(format!("{name}.pem"));
        let mut arguments = vec!["issue", "--out", path.to_str().unwrap(), "--role"];
        arguments.extend(role.split(' '));
        self.run(&arguments);
        path
    }
}
