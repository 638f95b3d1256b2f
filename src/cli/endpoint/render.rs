//! Writes endpoints to files.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use clap::Args;

use super::{
    format::{self, Endpoints, Format, Rendered},
    hosts::{self, Scope},
    template::{Template, TemplateError},
};
use crate::{
    console::{
        Failure, Output, cannot,
        replace::{replace, update},
    },
    env::fs,
};

/// What to write, and where.
#[derive(Debug, Clone, Args)]
pub(super) struct RenderArguments {
    /// Format of the output. wallaroo: files APP-WORKER.tcp-control and .tcp-data in the directory --out. template: lines with
    /// {{worker}}, {{job}}, {{generation}}, {{ROLE}}, {{ROLE.host}} or {{ROLE.port}} are repeated for each worker that has these;
    /// any other name is an error
    #[arg(long, value_name = "wallaroo|env|json|hosts|template=FILE")]
    format: Option<Format>,
    /// Output file; for wallaroo, the directory. Without it `render` writes to stdout. `watch`
    /// needs it for all formats that are whole documents. An existing file keeps its owner and
    /// mode, and with the format hosts also all lines that others wrote
    #[arg(long, value_name = "PATH", requires = "format")]
    out: Option<PathBuf>,
    /// Name of the application, for the format wallaroo
    #[arg(long, value_name = "APP")]
    prefix: Option<String>,
}

impl RenderArguments {
    pub(super) fn is_given(&self) -> bool {
        self.format.is_some()
    }

    /// Refuses options that can never work, before the cluster is asked. `again_and_again`: the output is written more than once.
    pub(super) fn check(&self, again_and_again: bool) -> Result<(), Failure> {
        let Some(format) = &self.format else {
            return Ok(());
        };
        if *format == Format::Wallaroo {
            self.wallaroo()?;
        }
        if again_and_again && self.out.is_none() {
            let why = "cannot watch with --format: name the file to be written with --out";
            let step = "leave out --format, to print each change on stdout as a line (or as an \
                object, with -o json)";
            return Err(Failure::usage(why).try_next(step));
        }
        if let Format::Template(path) = format {
            template(path)?;
        }
        Ok(())
    }

    /// The directory and the application's name, for the format wallaroo.
    fn wallaroo(&self) -> Result<(&Path, &str), Failure> {
        let (Some(out), Some(prefix)) = (&self.out, &self.prefix) else {
            let why = "cannot render as wallaroo: name the directory with --out, and the application with --prefix";
            return Err(Failure::usage(why));
        };
        if prefix.contains(['/', '\0']) {
            return Err(Failure::usage(
                "cannot use --prefix: it must not contain '/'",
            ));
        }
        Ok((out, prefix))
    }
}

/// Writes the output, once or again and again.
#[derive(Debug)]
pub(super) struct Renderer {
    arguments: RenderArguments,
    scope: Scope,
    output: Output,
    /// The warnings of the last time, which are not repeated.
    warned: BTreeSet<String>,
    /// The files of single workers that this renderer wrote, with their content.
    written: BTreeMap<PathBuf, String>,
}

impl Renderer {
    pub(super) fn new(arguments: RenderArguments, scope: Scope, output: Output) -> Self {
        Self {
            arguments,
            scope,
            output,
            warned: BTreeSet::new(),
            written: BTreeMap::new(),
        }
    }

    /// Writes the output; returns the files that have new content. Blocks.
    pub(super) fn write(&mut self, endpoints: &Endpoints) -> Result<Vec<PathBuf>, Failure> {
        let mut warnings = BTreeSet::new();
        let changed = self.write_format(endpoints, &mut warnings);
        for warning in warnings.difference(&self.warned) {
            self.output.warn(&format!("note: {warning}"));
        }
        self.warned = warnings;
        changed
    }

    fn write_format(
        &mut self,
        endpoints: &Endpoints,
        warnings: &mut BTreeSet<String>,
    ) -> Result<Vec<PathBuf>, Failure> {
        let Some(format) = &self.arguments.format else {
            return Err(Failure::usage(
                "cannot render endpoints: --format is required",
            ));
        };
        let Rendered { text, skipped } = match format {
            Format::Wallaroo => return self.write_wallaroo(endpoints, warnings),
            Format::Env => format::env(endpoints)?,
            Format::Hosts => format::hosts(endpoints),
            Format::Json => format::json(endpoints)?,
            Format::Template(path) => {
                let filled = template(path)?.fill(endpoints);
                filled.map_err(|error| of_template(path, &error))?
            }
        };
        warnings.extend(skipped.iter().map(|what| format!("skipped {what}")));
        let Some(out) = &self.arguments.out else {
            self.output.raw(text.as_bytes())?;
            return Ok(Vec::new());
        };
        let changed = if *format == Format::Hosts {
            update(out, |old| {
                let merged = hosts::merge(&old?, &text, &self.scope);
                let out = out.display();
                for line in merged.conflicts {
                    warnings.insert(format!("{out} also names a worker in the line {line:?}: remove it if it is outdated"));
                }
                Ok(merged.content)
            })?
        } else {
            replace(out, text.as_bytes())?
        };
        Ok(changed.then(|| out.clone()).into_iter().collect())
    }

    fn write_wallaroo(
        &mut self,
        endpoints: &Endpoints,
        warnings: &mut BTreeSet<String>,
    ) -> Result<Vec<PathBuf>, Failure> {
        let (out, prefix) = self.arguments.wallaroo()?;
        let mut changed = Vec::new();
        let mut outdated = self.written.clone();
        for (worker, endpoint) in endpoints {
            for role in ["control", "data"] {
                let Some(text) = format::tcp_file(endpoint, role) else {
                    warnings.insert(format!(
                        "skipped {worker}: it has no address in role {role}"
                    ));
                    continue;
                };
                let path = out.join(format!("{prefix}-{}.tcp-{role}", worker.worker));
                outdated.remove(&path);
                if replace(&path, text.as_bytes())? {
                    self.written.insert(path.clone(), text);
                    changed.push(path);
                }
            }
        }
        for (path, text) in outdated {
            if fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
                fs::remove_file(&path).map_err(|error| cannot("remove", &path, &error))?;
                self.output.talk(&format!("removed {}", path.display()));
            }
            self.written.remove(&path);
        }
        Ok(changed)
    }
}

/// Reads the template from a file.
fn template(path: &Path) -> Result<Template, Failure> {
    let text = fs::read(path).map_err(|e| cannot("read", path, &e))?;
    let text = String::from_utf8(text)
        .map_err(|_| Failure::error(format!("cannot use {}: it is not UTF-8", path.display())))?;
    Template::parse(&text).map_err(|error| of_template(path, &error))
}

fn of_template(path: &Path, error: &TemplateError) -> Failure {
    Failure::error(format!("cannot use template {}: {error}", path.display()))
}
