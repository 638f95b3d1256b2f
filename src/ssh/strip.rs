//! Takes the debug information out of a program, which is four fifths of it. The symbols stay, so a backtrace still names functions.

/// Where a number is in a header of 64-bit ELF, and how many bytes it has.
#[derive(Clone, Copy)]
struct Field(usize, usize);

const SEGMENTS: [Field; 3] = [Field(0x20, 8), Field(0x36, 2), Field(0x38, 2)];
const SECTIONS: [Field; 3] = [Field(0x28, 8), Field(0x3a, 2), Field(0x3c, 2)];
const NAMES_SECTION: Field = Field(0x3e, 2);
const SEGMENT_OFFSET: Field = Field(0x08, 8);
const SEGMENT_BYTES: Field = Field(0x20, 8);
const SECTION_NAME: Field = Field(0, 4);
const SECTION_KIND: Field = Field(0x04, 4);
const SECTION_OFFSET: Field = Field(0x18, 8);
const SECTION_BYTES: Field = Field(0x20, 8);
/// The kind of a section that has no bytes in the file.
const NOBITS: usize = 8;

impl Field {
    fn get(self, header: &[u8]) -> Option<usize> {
        let bytes = header.get(self.0..self.0 + self.1)?.iter().rev();
        let number = bytes.fold(0, |all, byte| all << 8 | u64::from(*byte));
        number.try_into().ok()
    }

    fn set(self, header: &mut [u8], number: usize) {
        header[self.0..][..self.1].copy_from_slice(&(number as u64).to_le_bytes()[..self.1]);
    }
}

/// The headers of a table, which is given by its offset, the size of a header, and their number.
fn table(elf: &[u8], [offset, size, count]: [Field; 3]) -> Option<Vec<&[u8]>> {
    let size = size.get(elf).filter(|it| *it > 0)?;
    let headers = elf.get(offset.get(elf)?..)?.get(..size * count.get(elf)?)?;
    Some(headers.chunks(size).collect())
}

/// `None` if it has no debug information, or is no little-endian ELF of 64 bits. What the kernel loads stays where it is.
pub(super) fn without_debug_information(elf: &[u8]) -> Option<Vec<u8>> {
    elf.strip_prefix(b"\x7fELF\x02\x01")?;
    let mut loaded = 0;
    for segment in table(elf, SEGMENTS)? {
        loaded = loaded.max(
            SEGMENT_OFFSET
                .get(segment)?
                .checked_add(SEGMENT_BYTES.get(segment)?)?,
        );
    }
    let sections = table(elf, SECTIONS)?;
    let names = elf.get(SECTION_OFFSET.get(sections.get(NAMES_SECTION.get(elf)?)?)?..)?;
    let mut stripped = elf.get(..loaded)?.to_vec();
    let mut headers = Vec::new();
    let mut has_removed = false;
    for section in sections {
        let mut header = section.to_vec();
        let offset = SECTION_OFFSET.get(section)?;
        if offset >= loaded && SECTION_KIND.get(section)? != NOBITS {
            let content = elf.get(offset..)?.get(..SECTION_BYTES.get(section)?)?;
            stripped.resize(stripped.len().next_multiple_of(8), 0);
            SECTION_OFFSET.set(&mut header, stripped.len());
            if names
                .get(SECTION_NAME.get(section)?..)?
                .starts_with(b".debug_")
            {
                SECTION_KIND.set(&mut header, NOBITS);
                has_removed = true;
            } else {
                stripped.extend(content);
            }
        }
        headers.extend(header);
    }
    let end = stripped.len().next_multiple_of(8);
    stripped.resize(end, 0);
    stripped.extend(headers);
    SECTIONS[0].set(&mut stripped, end);
    has_removed.then_some(stripped)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::{console::replace::replace, env::fs};

    #[test]
    fn a_stripped_program_runs_has_its_symbols_and_is_not_stripped_again() {
        let dir = tempfile::tempdir().unwrap();
        let run = |script: &str| {
            Command::new("sh")
                .args(["-ec", script])
                .current_dir(&dir)
                .status()
                .unwrap()
        };
        assert!(
            run("echo '#include <stdio.h>\nint main() { return 0; }' | cc -g3 -xc -o whole -")
                .success()
        );
        let whole = fs::read(dir.path().join("whole")).unwrap();
        let stripped = without_debug_information(&whole).unwrap();
        assert!(stripped.len() + 10_000 < whole.len());
        replace(&dir.path().join("stripped"), &stripped).unwrap();
        assert!(run("chmod +x stripped; ./stripped; nm stripped | grep -q ' main$'").success());
        assert_eq!(without_debug_information(&stripped), None);
        assert_eq!(without_debug_information(&whole[..5000]), None);
    }
}
