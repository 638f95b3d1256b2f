//! Finds the scripts and links of an application that lead out of its copy.

use std::path::{Component, Path};

use super::{Application, Entry, Kind};
use crate::run::interpreter_of;

const NAMED_MAX: usize = 5;

impl Application {
    /// Links into the program's directory, `mount`, are as they should be.
    pub(crate) fn warnings(&self, mount: &Path) -> Vec<String> {
        let found: Vec<_> = self
            .entries
            .iter()
            .filter_map(|it| self.leads_out(it, mount))
            .collect();
        let mut warnings = Vec::new();
        if !found.is_empty() {
            let named = found[..found.len().min(NAMED_MAX)].join(", ");
            warnings.push(format!("scripts or links point outside the copy, at paths that the hosts may lack ({} in all): {named}", found.len()));
        }

        if let Some(marker) = self
            .entries
            .iter()
            .find(|it| Path::new(&it.path).ends_with("pyvenv.cfg"))
        {
            warnings.push(format!(
                "{:?} belongs to a virtualenv, whose scripts and `activate` work only at its original path; \
                 use `pip install --target packages`, and set PYTHONPATH=$DOS_APP/packages in the start script", marker.path));
        }
        warnings
    }

    fn leads_out(&self, entry: &Entry, mount: &Path) -> Option<String> {
        let path = Path::new(&entry.path);
        let target = match &entry.kind {
            Kind::Link(target) => {
                let is_outside =
                    !Path::new(target).starts_with(mount) && escapes(&path.with_file_name(target));
                is_outside.then(|| target.into())
            }
            Kind::File {
                is_executable: true,
                ..
            } => interpreter_of(&self.dir.join(path)).filter(|it| {
                !["/bin", "/sbin", "/usr/bin", "/usr/sbin"]
                    .iter()
                    .any(|system| it.starts_with(system))
            }),
            _ => None,
        };
        Some(format!("{path:?} -> {:?}", target?))
    }
}

/// Whether a path leaves the directory in which it begins.
fn escapes(path: &Path) -> bool {
    let depth = path
        .components()
        .try_fold(0_usize, |depth, part| match part {
            Component::Normal(_) => Some(depth + 1),
            Component::CurDir => Some(depth),
            Component::ParentDir => depth.checked_sub(1),
            _ => None,
        });
    depth.is_none()
}
