//! `dos-cluster man-pages`: the help, for `man`.

use std::{io::Write, path::PathBuf};

use clap::Args;
use clap_mangen::Man;

use super::help;
use crate::{
    console::{Context, Exit, Failure, exit},
    env::fs,
};

/// Write a manual page for each command into a directory
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  dos-cluster man-pages ~/.local/share/man/man1; man dos-cluster-journal-append")]
pub(super) struct ManPages {
    /// Where to; it is created if it is missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl ManPages {
    pub(super) fn run(self, context: &Context) -> Result<Exit, Failure> {
        let directory = &self.directory;
        fs::create_dir_all(directory).map_err(|error| exit::cannot("create", directory, &error))?;
        let pages = pages();
        for (name, text) in &pages {
            let path = directory.join(name);
            let mut options = fs::OpenOptions::new();
            let opened = options.write(true).create(true).truncate(true).open(&path);
            opened
                .and_then(|mut file| file.write_all(text.as_bytes()))
                .map_err(|error| exit::cannot("write", &path, &error))?;
        }
        let talk = format!("wrote {} pages into {}", pages.len(), directory.display());
        context.output.talk(&talk);
        Ok(Exit::Done)
    }
}

/// The name and the text of each page.
fn pages() -> Vec<(String, String)> {
    let mut command = help::command();
    command.build();
    let mut pages = Vec::new();
    add(&command, &mut pages);
    pages
}

fn add(command: &clap::Command, pages: &mut Vec<(String, String)>) {
    let man = Man::new(command.clone())
        .source(concat!("dos-cluster ", env!("CARGO_PKG_VERSION")))
        .manual("dos-cluster");
    let mut text = Vec::new();
    man.render(&mut text)
        .expect("memory takes what is written to it");
    pages.push((
        man.get_filename(),
        with_headings(&String::from_utf8_lossy(&text)),
    ));
    let children = command.get_subcommands();
    children
        .filter(|child| !child.is_hide_set())
        .for_each(|child| add(child, pages));
}

/// The text at the end of a help has its own heading in its first line.
fn with_headings(page: &str) -> String {
    const MARK: &str = ".SH EXTRA\n";
    let Some((before, after)) = page.split_once(MARK) else {
        return page.to_owned();
    };
    match after.split_once(":\n") {
        Some((heading, rest)) if !heading.contains('\n') => {
            format!("{before}.SH \"{}\"\n{rest}", heading.to_uppercase())
        }
        _ => page.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_that_the_help_shows_has_a_page_and_no_other() {
        let pages = pages();
        let named = |name: &str| pages.iter().find(|(found, _)| found == name);
        for there in [
            "dos-cluster.1",
            "dos-cluster-journal.1",
            "dos-cluster-journal-append.1",
        ] {
            let (_, text) = named(there).unwrap();
            assert!(!text.contains("EXTRA"), "{text}");
            assert!(!text.contains("demo-worker"), "{text}");
        }
        let (_, first) = named("dos-cluster.1").unwrap();
        assert!(first.contains("EXIT CODES"), "{first}");
        assert!(first.contains("DOS_CLUSTER_ENDPOINTS"), "{first}");
        for hidden in ["dos-cluster-help.1", "dos-cluster-demo-worker.1"] {
            assert!(named(hidden).is_none(), "{hidden}");
        }
    }
}
