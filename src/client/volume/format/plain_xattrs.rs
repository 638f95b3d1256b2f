//! Carries extended attributes between a volume and plain files. What cannot be carried is listed, and nobody gains access by its loss.

use std::{collections::BTreeMap, fmt::Display, io, path::Path};

use rustix::{
    buffer::spare_capacity,
    fs::{XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr},
    io::Errno,
};

use super::{Inode, Xattrs, acl};

/// Most kinds of attributes that are listed, and most files of each.
const KINDS_MAX: usize = 32;
const PATHS_MAX: usize = 10;
/// Each host's own policy labels its files.
const SELINUX_LABEL: &[u8] = b"security.selinux";

/// The attributes that were not carried over. For each kind and cause: how many files had it, and the first of them.
#[derive(Debug, Default)]
pub(crate) struct Dropped(BTreeMap<(String, String), (usize, Vec<String>)>);

impl Dropped {
    /// Reads the attributes of a plain file. With a `refusal`, all are dropped for that reason.
    pub(crate) fn read(
        &mut self,
        path: &Path,
        mode: &mut u32,
        refusal: Option<&str>,
    ) -> io::Result<Xattrs> {
        let mut names = Vec::with_capacity(Xattrs::BYTES_MAX);
        match llistxattr(path, spare_capacity(&mut names)) {
            Err(Errno::NOTSUP) => {}
            listed => drop(listed?),
        }
        let mut names: Vec<_> = names
            .split(|byte| *byte == 0)
            .filter(|it| !it.is_empty())
            .collect();
        // The ACLs come first, in case not all fit.
        names.sort_by_key(|it| !acl::is_acl(it));
        let mut kept = Xattrs::default();
        for name in names {
            let mut value = Vec::with_capacity(Xattrs::BYTES_MAX);
            let is_read = match lgetxattr(path, name, spare_capacity(&mut value)) {
                Err(Errno::ACCESS | Errno::PERM | Errno::NODATA | Errno::NOTSUP)
                    if name != acl::ACCESS =>
                {
                    false
                }
                read => read.map(|_| true)?,
            };
            let why = match refusal {
                _ if !is_read => "it cannot be read",
                _ if name == SELINUX_LABEL => "each host labels its mounts",
                Some(refusal) => refusal,
                None if acl::is_acl(name) && acl::has_unmapped_id(&value) => {
                    "it names a user or group that has no id in this user namespace"
                }
                None => match kept.set(name, &value, mode) {
                    Ok(()) => continue,
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => "it is too large",
                    Err(_) => "its namespace is not supported",
                },
            };
            self.note(path, name, &value, mode, why);
        }
        Ok(kept)
    }

    /// Gives a plain file its attributes. The list names it as `shown`.
    pub(super) fn write(
        &mut self,
        path: &Path,
        shown: &Path,
        xattrs: &Xattrs,
        mode: &mut u32,
    ) -> io::Result<()> {
        for name in xattrs.names() {
            // The owner must be able to write the other attributes. The caller sets the mode afterwards.
            let value = xattrs.get(name, *mode | 0o200).unwrap_or_default();
            // IMPORTANT: whoever may write the worker can forge any attribute, and root may be restoring it.
            if !acl::is_acl(name) && !name.starts_with(b"user.") {
                self.note(shown, name, &value, mode, "it may grant privileges");
                continue;
            }
            match lsetxattr(path, name, &value, XattrFlags::empty()) {
                Err(
                    errno @ (Errno::NOTSUP
                    | Errno::NOSPC
                    | Errno::TOOBIG
                    | Errno::RANGE
                    | Errno::INVAL
                    | Errno::PERM
                    | Errno::ACCESS),
                ) => {
                    self.note(
                        shown,
                        name,
                        &value,
                        mode,
                        format!("the file system refuses it: {errno}"),
                    );
                }
                set => set?,
            }
        }
        Ok(())
    }

    fn note(&mut self, path: &Path, name: &[u8], value: &[u8], mode: &mut u32, why: impl Display) {
        let kind = match name {
            acl::ACCESS => {
                *mode = acl::narrowed(*mode, value);
                "the ACL (the mode grants no more than it did)".into()
            }
            acl::DEFAULT => "the default ACL (new files there follow the program's umask)".into(),
            _ => format!("the extended attribute {}", name.escape_ascii()),
        };
        self.list(path, kind, why);
    }

    /// An ACL may have been among them, so only the owner keeps any rights.
    pub(super) fn note_unreadable(&mut self, path: &Path, mode: &mut u32, error: &io::Error) {
        *mode &= !0o77;
        self.list(
            path,
            "all extended attributes (only the owner has access now)".into(),
            error,
        );
    }

    /// For a file that has got another group, which must have no more rights than anybody.
    pub(super) fn note_group(&mut self, path: &Path, mode: &mut u32) {
        let narrowed = *mode & (*mode << 3 | !0o070);
        if std::mem::replace(mode, narrowed) != narrowed {
            self.list(
                path,
                "the group's rights".into(),
                "this user may not give files to that group",
            );
        }
    }

    fn list(&mut self, path: &Path, kind: String, why: impl Display) {
        let mut key = (kind, why.to_string());
        if self.0.len() >= KINDS_MAX && !self.0.contains_key(&key) {
            key.0 = "further extended attributes".into();
        }
        let (count, paths) = self.0.entry(key).or_default();
        *count += 1;
        if paths.len() < PATHS_MAX {
            paths.push(path.to_string_lossy().escape_debug().to_string());
        }
    }

    pub(crate) fn notes(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|((kind, why), (count, paths))| {
            let mut named = paths.clone();
            if let more @ 1.. = count - paths.len() {
                named.push(format!("{more} more"));
            }
            format!("not kept: {kind} of {}, because {why}", named.join(", "))
        })
    }
}

/// Removes what a new plain file has got from a default ACL above it, which would open it to more users than in the volume.
pub(super) fn remove_inherited_acls(inode: &Inode, path: &Path) -> io::Result<()> {
    for name in [acl::ACCESS]
        .into_iter()
        .chain(inode.is_dir().then_some(acl::DEFAULT))
    {
        remove_acl(path, name)?;
    }
    Ok(())
}

pub(crate) fn has_acl(path: &Path, name: &[u8]) -> bool {
    lgetxattr(path, name, &mut [0_u8; 0]).is_ok()
}

pub(super) fn remove_acl(path: &Path, name: &[u8]) -> io::Result<()> {
    if has_acl(path, name) {
        lremovexattr(path, name)?;
    }
    Ok(())
}
