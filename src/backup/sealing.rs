//! Keys, and objects that are compressed, bound to their names and, with a key, encrypted. `src/README.md` has the format.

use std::{
    io::{Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use bytes::Bytes;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce},
    hkdf, hmac,
};

use super::{
    compression::{compress, decompress},
    s3::Hash,
};
use crate::{
    console::{Exit, Failure, cannot},
    env::{fs, rng},
    storage::crashsafe,
};

const SALT_BYTES: usize = 32;
const KEY_FILE_BYTES_MAX: u64 = 4096;

/// The secret of a prefix. It is not `Debug`, so that no log gets it.
#[derive(Clone)]
pub(crate) struct Key([u8; 32]);

impl Key {
    pub(crate) fn random() -> Self {
        Self(rng::bytes())
    }

    /// Writes a file that only this user can read. Replaces none.
    pub(crate) fn save(&self, path: &Path) -> Result<(), Failure> {
        let mut file = match std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
        {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                return Err(Failure::refused(format!(
                    "{} exists, and is not overwritten because it may be the key of existing \
                     backups",
                    path.display()
                ))
                .try_next("another file"));
            }
            opened => opened.map_err(|error| cannot("create", path, &error))?,
        };
        if let Err(error) = file
            .write_all(self.text().as_bytes())
            .and_then(|()| file.sync_all())
        {
            // If the empty file stays, the next attempt names it.
            fs::remove_file(path).ok();
            return Err(cannot("write", path, &error));
        }
        crashsafe::sync_parent(path).map_err(|error| Failure::error(error.to_string()))
    }

    pub(crate) fn text(&self) -> String {
        format!(
            "# dos-cluster key {}. Without it, what it encrypts is lost.\n{}\n",
            self.id(),
            Hash(self.0)
        )
    }

    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let mut text = Vec::new();
        let read =
            fs::open(path).and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut text));
        read.map_err(|error| Failure {
            exit: Exit::Usage,
            ..cannot("read the key", path, &error)
        })?;
        Self::parse(&String::from_utf8_lossy(&text)).ok_or_else(|| {
            Failure::usage(format!(
                "{} is not a key: a key is one line of 64 hexadecimal digits",
                path.display()
            ))
            .try_next(
                "dos-cluster backup keygen FILE, which writes a new key to FILE; existing \
                 encrypted backups and archives still need their original key",
            )
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let digits: String = lines.filter(|it| !it.starts_with('#')).collect();
        Hash::parse(&digits.to_lowercase()).map(|it| Self(it.0))
    }

    /// Tells keys apart, and reveals nothing of them.
    pub(crate) fn id(&self) -> String {
        self.mac("id", &[]).to_string()[..16].into()
    }

    fn mac(&self, purpose: &str, data: &[u8]) -> Hash {
        let (secret, info) = (
            hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&self.0),
            [purpose.as_bytes()],
        );
        let key = hmac::Key::from(
            secret
                .expand(&info, hmac::HMAC_SHA256)
                .expect("one block is short enough"),
        );
        Hash(
            hmac::sign(&key, data)
                .as_ref()
                .try_into()
                .expect("SHA-256 has 32 bytes"),
        )
    }

    /// Each object has a key of its own, so one nonce serves all.
    fn cipher(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let key = secret
            .expand(&[b"object"], &AES_256_GCM)
            .expect("one block is short enough");
        (
            LessSafeKey::new(key.into()),
            Nonce::assume_unique_for_key([0; 12]),
        )
    }
}

/// Names data. With a key, nobody else can test a guess against the name.
pub(super) fn name_of(key: Option<&Key>, data: &[u8]) -> Hash {
    key.map_or_else(|| Hash::of(data), |key| key.mac("name", data))
}

/// The longest object that so many bytes can become.
pub(super) fn sealed_max(bytes: u64) -> u64 {
    bytes + bytes / 128 + 1024
}

pub(super) fn seal(key: Option<&Key>, name: &str, data: &[u8]) -> Bytes {
    let mut object = compress(data);
    let end: [u8; SALT_BYTES] = match key {
        None => checksum(name, &object),
        Some(key) => {
            let salt = rng::bytes();
            let (cipher, nonce) = key.cipher(&salt);
            cipher
                .seal_in_place_append_tag(nonce, Aad::from(name), &mut object)
                .expect("objects are far below GCM's limit");
            salt
        }
    };
    object.extend(end);
    object.shrink_to_fit();
    object.into()
}

/// `None` unless the object was sealed with this key and name, of at most `bytes_max`.
pub(super) fn open(key: Option<&Key>, name: &str, object: Bytes, bytes_max: u64) -> Option<Bytes> {
    let mut object = Vec::from(object);
    let (body, end) = object.split_last_chunk_mut::<SALT_BYTES>()?;
    let frame = match key {
        None => (checksum(name, body) == *end).then_some(body)?,
        Some(key) => {
            let (cipher, nonce) = key.cipher(end);
            cipher.open_in_place(nonce, Aad::from(name), body).ok()?
        }
    };
    decompress(frame, bytes_max).map(Bytes::from)
}

fn checksum(name: &str, frame: &[u8]) -> [u8; 32] {
    Hash::of(&[&Hash::of(frame).0, name.as_bytes()].concat()).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_opens_only_unchanged_with_its_key_its_name_and_within_the_bound() {
        let (keys, data) = ([None, Some(&Key([1; 32])), Some(&Key([2; 32]))], [7; 1000]);
        for (own, key) in keys.into_iter().enumerate() {
            let object = seal(key, "a", &data);
            for (other, key) in keys.into_iter().enumerate() {
                assert_eq!(
                    open(key, "a", object.clone(), 1000).as_deref(),
                    (own == other).then_some(&data[..])
                );
            }
            assert_eq!(open(key, "b", object.clone(), 1000), None);
            assert_eq!(open(key, "a", object.clone(), 999), None);
            assert_eq!(object == seal(key, "a", &data), key.is_none());
            for at in 0..object.len() {
                let mut changed = object.to_vec();
                changed[at] ^= 1;
                assert_eq!(open(key, "a", changed.into(), 1000), None);
                assert_eq!(open(key, "a", object.slice(..at), 1000), None);
            }
        }
    }

    #[test]
    fn a_key_is_read_as_editors_save_it() {
        let text = Key([0xab; 32]).text();
        for saved in [
            format!("\u{feff}{}", text.replace('\n', " \r\n")),
            "AB".repeat(32),
        ] {
            assert_eq!(Key::parse(&saved).unwrap().text(), text);
        }
        for wrong in ["", "password", &text[..text.len() - 2], &text.repeat(2)] {
            assert!(Key::parse(wrong).is_none());
        }
    }
}
