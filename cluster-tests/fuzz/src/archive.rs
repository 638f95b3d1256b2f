//! Names, headers and zstd frames of an archive. The parsers are private to the program, so their files are compiled here.

#[path = "../../../src/backup/compression.rs"]
mod compression;
#[path = "../../../src/backup/archive/format.rs"]
mod format;

use dos_cluster::domain::Offset;
use format::{Header, PART_BYTES, Parts, Segment};
use prost::Message;

const UNPACKED_BYTES_MAX: u64 = 1 << 16;

/// The input is a name, a newline, and the content of an object.
pub fn check(input: &[u8]) {
    let mut halves = input.splitn(2, |byte| *byte == b'\n');
    let (name, content) = (
        String::from_utf8_lossy(halves.next().unwrap()),
        halves.next().unwrap_or_default(),
    );
    for (part, range) in Parts::of(&name).into_iter().flat_map(Parts::each).take(3) {
        assert_eq!(Parts::of(&part), Parts::of(&name));
        assert!(!range.is_empty() && range.end - range.start <= PART_BYTES);
    }
    let unpacked = compression::decompress(content, UNPACKED_BYTES_MAX).inspect(|data| {
        assert!(data.capacity() as u64 <= UNPACKED_BYTES_MAX);
        assert_eq!(
            compression::decompress(&compression::compress(data), UNPACKED_BYTES_MAX).as_ref(),
            Some(data)
        );
    });
    let Some(segment) = Segment::parse(&name) else {
        return;
    };
    if let Some((header, records)) =
        Header::parse(segment, unpacked.unwrap_or_else(|| content.into()).into())
    {
        assert!(
            header
                .marks
                .iter()
                .all(|it| (segment.from..=segment.to).contains(&it.position()))
        );
        let again = [header.encode_length_delimited_to_vec(), records.to_vec()].concat();
        assert_eq!(
            Header::parse(segment, again.into()),
            Some((header, records))
        );
    }
}
