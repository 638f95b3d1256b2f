//! The manifest of a backup: text, with a checksum, like a data directory's identity.

use crate::{domain::ClusterId, node::recover::Position, storage::wal::LogId};

/// The format version of backups: the one that this program writes, and the newest it reads.
pub(super) const FORMAT_VERSION: u32 = 1;

const CHECKSUM_KEY: &str = "crc32c = ";

/// What a backup holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The cluster that it was made of.
    pub cluster: ClusterId,
    /// The last log entry in it.
    pub last: Position,
    /// When it was begun, in milliseconds since 1970.
    pub made_at_unix_ms: u64,
    /// The version of the program that made it.
    pub made_by: String,
    /// The files of the image.
    pub files: Vec<FileEntry>,
}

/// One file of the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileEntry {
    /// Its name, which leads out of no directory.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// The CRC-32C of all of it.
    pub crc32c: u32,
}

/// Why a manifest cannot be used.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NotRead {
    /// It is of this newer format.
    Newer(u32),
    /// It is not as it was written.
    Damaged(String),
}

impl Manifest {
    pub(crate) fn new(
        cluster: ClusterId,
        last: LogId,
        made_at_unix_ms: u64,
        files: Vec<FileEntry>,
    ) -> Self {
        Self {
            cluster,
            last: Position::of(last),
            made_at_unix_ms,
            made_by: env!("CARGO_PKG_VERSION").to_owned(),
            files,
        }
    }

    /// The length of all files together.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        self.encode_with("")
    }

    /// Encodes it with `more` lines, which the checksum covers and [`Manifest::decode`] skips.
    pub(crate) fn encode_with(&self, more: &str) -> Vec<u8> {
        let Self {
            cluster,
            last,
            made_at_unix_ms,
            made_by,
            files,
        } = self;
        let mut text = format!(
            "# A backup of a dos-cluster. Check it with `dos-cluster backup verify`.\n\
             format_version = {FORMAT_VERSION}\ncluster_id = {cluster}\nlast_entry = {last}\n\
             made_at_unix_ms = {made_at_unix_ms}\nmade_by = {made_by}\n"
        );
        for file in files {
            let FileEntry {
                name,
                bytes,
                crc32c,
            } = file;
            text.push_str(&format!("file = {crc32c:08x} {bytes} {name}\n"));
        }
        text.push_str(more);
        let checksum = crc32c::crc32c(text.as_bytes());
        text.push_str(&format!("{CHECKSUM_KEY}{checksum:08x}\n"));
        text.into_bytes()
    }

    pub(crate) fn decode(raw: &[u8]) -> Result<Self, NotRead> {
        let damaged = |what: &str| NotRead::Damaged(what.to_owned());
        let text = std::str::from_utf8(raw).map_err(|_| damaged("it is not text"))?;
        let fields = || text.lines().filter_map(|line| line.split_once(" = "));
        let field = |wanted: &str| {
            let mut found = fields().filter(|(key, _)| *key == wanted);
            let value = found.next().map(|(_, value)| value);
            value.ok_or_else(|| damaged(&format!("it has no {wanted}")))
        };
        // Check the version first: a newer format may have another checksum.
        match field("format_version")?.parse() {
            Ok(found) if found > FORMAT_VERSION => return Err(NotRead::Newer(found)),
            Ok(1..) => {}
            _ => return Err(damaged("it has no valid format_version")),
        }
        let (body, checksum) = text
            .rsplit_once(CHECKSUM_KEY)
            .ok_or_else(|| damaged("it has no checksum"))?;
        if u32::from_str_radix(checksum.trim_end(), 16) != Ok(crc32c::crc32c(body.as_bytes())) {
            return Err(damaged("its checksum does not match"));
        }
        let invalid = |what: &str| damaged(&format!("it has no valid {what}"));
        let files = fields().filter(|(key, _)| *key == "file");
        let files = files.map(|(_, file)| parse_file(file).ok_or_else(|| invalid("file")));
        Ok(Self {
            cluster: field("cluster_id")?
                .parse()
                .map_err(|_| invalid("cluster_id"))?,
            last: field("last_entry")?
                .parse()
                .map_err(|()| invalid("last_entry"))?,
            made_at_unix_ms: field("made_at_unix_ms")?
                .parse()
                .map_err(|_| invalid("made_at_unix_ms"))?,
            made_by: field("made_by")?.to_owned(),
            files: files.collect::<Result<_, _>>()?,
        })
    }
}

fn parse_file(text: &str) -> Option<FileEntry> {
    let mut parts = text.splitn(3, ' ');
    let crc32c = u32::from_str_radix(parts.next()?, 16).ok()?;
    let bytes = parts.next()?.parse().ok()?;
    let name = parts.next().filter(|name| is_plain(name))?.to_owned();
    Some(FileEntry {
        name,
        bytes,
        crc32c,
    })
}

/// Whether a file name leads out of no directory.
#[must_use]
pub(crate) fn is_plain(name: &str) -> bool {
    !["", ".", ".."].contains(&name) && !name.contains(['/', '\0', '\n'])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        let file = |name: &str, bytes| FileEntry {
            name: name.to_owned(),
            bytes,
            crc32c: 0xfeed,
        };
        Manifest {
            cluster: ClusterId(0xcafe),
            last: "7.2.18234".parse().unwrap(),
            made_at_unix_ms: 1_735_689_600_123,
            made_by: "0.1.0".to_owned(),
            files: vec![file("000012.sst", 5), file("log with a blank", 0)],
        }
    }

    #[test]
    fn a_manifest_is_read_as_it_was_written_and_any_changed_byte_is_found() {
        let good = manifest().encode();
        assert_eq!(Manifest::decode(&good), Ok(manifest()));
        assert_eq!(manifest().bytes(), 5);
        for position in 0..good.len() - 1 {
            let mut bad = good.clone();
            bad[position] ^= 1;
            assert!(Manifest::decode(&bad).is_err(), "byte {position}");
        }
        for length in 0..good.len() - 1 {
            assert!(Manifest::decode(&good[..length]).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn a_newer_manifest_is_told_from_a_damaged_one() {
        let newer = b"format_version = 9\nshape = round\n";
        assert_eq!(Manifest::decode(newer), Err(NotRead::Newer(9)));
    }

    #[test]
    fn no_file_of_a_manifest_lies_elsewhere() {
        for name in ["../IDENTITY", "/etc/passwd", "..", "."] {
            let mut bad = manifest();
            bad.files[0].name = name.to_owned();
            assert!(Manifest::decode(&bad.encode()).is_err(), "{name}");
        }
    }
}
