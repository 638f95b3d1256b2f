//! Takes back a change whose request fails because its wait for the cluster was given up.
//!
//! After an error the kernel takes the change for not made, and goes on with the names and the length that it has cached. It has kept
//! everybody else away from them during the wait, and has kept the inodes alive. So the volume can return to what the kernel believes.

use std::{ffi::OsString, io};

use super::{Journal, Volume};
use crate::client::volume::format::data_path;

/// A directory's inode, and a name in it.
pub(in crate::run) type Entry = (usize, OsString);

/// A change, with what is needed to take it back.
#[derive(Debug)]
pub(in crate::run) enum Undo {
    /// The kernel was to be told of `entry`, and so was counted as knowing the inode once more.
    Link {
        inode: usize,
        entry: Entry,
    },
    Unlink {
        inode: usize,
        entry: Entry,
    },
    /// After an exchange, the `replaced` file is at `from`.
    Rename {
        inode: usize,
        from: Entry,
        to: Entry,
        replaced: Option<usize>,
    },
    /// What a write has changed within the old `length` stays: the kernel reads that anew.
    Write {
        inode: usize,
        length: u64,
    },
}

impl Undo {
    /// The inodes whose attributes the change has touched.
    pub(in crate::run) fn inodes(&self) -> Vec<usize> {
        match self {
            Self::Link { inode, entry } | Self::Unlink { inode, entry } => vec![*inode, entry.0],
            Self::Rename {
                inode,
                from,
                to,
                replaced,
            } => [*inode, from.0, to.0]
                .into_iter()
                .chain(*replaced)
                .collect(),
            Self::Write { inode, .. } => vec![*inode],
        }
    }
}

impl<J: Journal> Volume<J> {
    /// Like any change, this is committed by one write.
    pub(in crate::run) fn undo(&mut self, undo: &Undo) -> io::Result<()> {
        match undo {
            Undo::Link { inode, entry } => {
                self.unlink(entry.0, &entry.1)?;
                self.forget(*inode, 1);
                Ok(())
            }
            Undo::Unlink { inode, entry } => {
                self.add_name(*inode, entry.0, &entry.1)?;
                self.files.account(&data_path(*inode))
            }
            Undo::Rename {
                from, to, replaced, ..
            } => match replaced {
                Some(replaced) => {
                    self.move_aside((to.0, &to.1), (from.0, &from.1), *replaced)?;
                    self.files.account(&data_path(*replaced))
                }
                None => self.rename((to.0, &to.1), (from.0, &from.1), false),
            },
            Undo::Write { inode, length } if self.length(*inode)? > *length => {
                self.set_len(*inode, *length)
            }
            Undo::Write { .. } => Ok(()),
        }
    }
}
