//! Arguments of calls that travel as metadata, where 0.7.0 expects them. `journals.proto` explains them.

use tonic::metadata::MetadataMap;

use crate::domain::Offset;

/// Names the beginning of a folded journal that a call reads.
pub(crate) const BEGINNING: &str = "dos-beginning";
/// Up to here the appends of a stream lead to the removal of files, so a full cluster takes them.
pub(crate) const MAKES_ROOM: &str = "dos-makes-room";
/// Up to here the appends of a stream replace all of the worker's files, so the job's limit lets them pass.
pub(crate) const REPLACES_FILES: &str = "dos-replaces-files";
/// The client opens this stream anew at each later leader, so the leader may move to its host.
pub(crate) const FOLLOWS_LEADER: &str = "dos-follows-leader";
/// The client ends a backup because its image is corrupt, so the member scrubs its data.
pub(crate) const FOUND_CORRUPTION: &str = "dos-found-corruption";
/// No program waits for this read, so it yields to commits. The value is a [`Background`].
const BACKGROUND: &str = "dos-background";
/// In an answer: a warning for people, in UTF-8.
pub(crate) const WARNING: &str = "dos-warning-bin";

/// The purpose of a read that no program waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Background {
    /// A copy or a restore test.
    Copy,
    /// A standby's download. It stops yielding when no host runs the program.
    Standby,
}

impl Background {
    fn name(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Standby => "standby",
        }
    }

    pub(crate) fn put(self, call: &mut MetadataMap) {
        let name = tonic::metadata::AsciiMetadataValue::from_static(self.name());
        call.insert(BACKGROUND, name);
    }

    /// `None` also for a purpose that only a later release knows.
    pub(crate) fn of(call: &MetadataMap) -> Option<Self> {
        let name = call.get(BACKGROUND)?;
        [Self::Copy, Self::Standby]
            .into_iter()
            .find(|it| name == it.name())
    }
}

pub(crate) fn put(call: &mut MetadataMap, key: &'static str, offset: Option<Offset>) {
    if let Some(offset) = offset {
        call.insert(key, offset.0.into());
    }
}

/// # Errors
/// When it is there, and no number.
pub(crate) fn get(
    call: &MetadataMap,
    key: &'static str,
) -> Result<Option<Offset>, crate::codec::CodecError> {
    let parse = |value: &tonic::metadata::AsciiMetadataValue| {
        let offset = value.to_str().ok().and_then(|text| text.parse().ok());
        let bad = || crate::codec::CodecError::field(key, "it is not an offset");
        offset.map(Offset).ok_or_else(bad)
    };
    call.get(key).map(parse).transpose()
}
