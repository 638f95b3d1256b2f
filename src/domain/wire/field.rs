//! The wire form of each type that is a field of messages, and of structs that consist of such fields.

use super::{Wire, endpoints::*, names::*};
use crate::{
    domain::{
        Addresses, CheckpointId, Epoch, FencingToken, JobName, JournalId, JournalKind, JournalName,
        JournalRef, NodeId, Offset, TakeoverInfo, WorkerId, WorkerName, WorkerRef, Writer,
        rejected::what,
    },
    pb,
};

/// A value that travels as a `Pb`.
pub(crate) trait Field<Pb>: Sized {
    fn to_pb(&self) -> Pb;
    fn from_pb(pb: Pb) -> Wire<Self>;
}

/// Converts a struct to its message and back, field by field. Fields with another name on the wire come last: `; open_id as opener`.
macro_rules! message {
    ($type:ty = $pb:ty { $($field:ident),* $(; $($own:ident as $wire:ident),*)? }) => {
        impl From<$type> for $pb {
            fn from(it: $type) -> Self {
                use $crate::domain::wire::Field;
                Self { $($field: it.$field.to_pb(),)* $($($wire: it.$own.to_pb(),)*)? }
            }
        }

        impl TryFrom<$pb> for $type {
            type Error = $crate::domain::wire::CodecError;
            fn try_from(it: $pb) -> Result<Self, Self::Error> {
                use $crate::domain::wire::Field;
                Ok(Self { $($field: Field::from_pb(it.$field)?,)* $($($own: Field::from_pb(it.$wire)?,)*)? })
            }
        }
    };
}
pub(crate) use message;

/// A row is a type, its wire form, and how `it` gets there and back.
macro_rules! fields {
    (|$it:ident| $($type:ty = $pb:ty: $to:expr, $from:expr;)*) => {$(
        impl $crate::domain::wire::Field<$pb> for $type {
            fn to_pb(&self) -> $pb {
                let $it = self;
                $to
            }

            fn from_pb($it: $pb) -> $crate::domain::wire::Wire<Self> {
                $from
            }
        }
    )*};
}
pub(crate) use fields;

fields! { |it|
    bool = bool: *it, Ok(it);
    u32 = u32: *it, Ok(it);
    u64 = u64: *it, Ok(it);
    String = String: it.clone(), Ok(it);
    pb::Rewind = pb::Rewind: it.clone(), Ok(it);
    pb::RepairStat = pb::RepairStat: it.clone(), Ok(it);
    pb::Deploys = pb::Deploys: it.clone(), Ok(it);
    pb::FileUsage = pb::FileUsage: *it, Ok(it);
    pb::HostState = pb::HostState: *it, Ok(it);
    pb::Interruption = pb::Interruption: it.clone(), Ok(it);
    pb::Control = pb::Control: it.clone(), Ok(it);
    pb::Copies = pb::Copies: it.clone(), Ok(it);
    Epoch = u64: it.0, Ok(Self(it));
    JournalId = u64: it.0, Ok(Self(it));
    WorkerId = u64: it.0, Ok(Self(it));
    CheckpointId = pb::CheckpointId: checkpoint_id_to_pb(*it), checkpoint_id_from_pb(Some(it));
    NodeId = u64: it.0, Ok(Self(it));
    Offset = u64: it.0, Ok(Self(it));
    Writer = u64: it.0, Ok(Self(it));
    JobName = String: it.to_string(), job_from_pb(&it);
    WorkerName = String: it.to_string(), worker_name_from_pb(&it);
    JournalName = String: it.to_string(), journal_name_from_pb(&it);
    JournalKind = i32: kind_to_pb(*it).into(), kind_from_pb(it);
    WorkerRef = pb::WorkerRef: worker_to_pb(it), worker_from_pb(Some(it));
    JournalRef = pb::JournalRef: journal_to_pb(it), journal_from_pb(Some(it));
    Addresses = pb::Addresses: addresses_to_pb(it), addresses_from_pb(Some(it));
    // A message within a message is optional on the wire, and refused here if it is missing.
    WorkerRef = Option<pb::WorkerRef>: Some(worker_to_pb(it)), worker_from_pb(it);
    JournalRef = Option<pb::JournalRef>: Some(journal_to_pb(it)), journal_from_pb(it);
    Addresses = Option<pb::Addresses>: Some(addresses_to_pb(it)), addresses_from_pb(it);
    CheckpointId = Option<pb::CheckpointId>: Some(checkpoint_id_to_pb(*it)), checkpoint_id_from_pb(it);
    FencingToken = Option<pb::FencingToken>: Some(token_to_pb(*it)), token_from_pb(it);
    TakeoverInfo = Option<pb::Succession>: Some(succession_to_pb(it)), succession_from_pb(it);
    // What a refusal says there is too much of; a general text if only another version knows it.
    &'static str = String: (*it).to_owned(), Ok(what::ALL.into_iter().find(|known| *known == it).unwrap_or(what::OTHER));
}

impl<Pb, T: Field<Pb>> Field<Option<Pb>> for Option<T> {
    fn to_pb(&self) -> Option<Pb> {
        self.as_ref().map(T::to_pb)
    }

    fn from_pb(pb: Option<Pb>) -> Wire<Self> {
        pb.map(T::from_pb).transpose()
    }
}

impl<Pb, T: Field<Pb>> Field<Vec<Pb>> for Vec<T> {
    fn to_pb(&self) -> Vec<Pb> {
        self.iter().map(T::to_pb).collect()
    }

    fn from_pb(pb: Vec<Pb>) -> Wire<Self> {
        pb.into_iter().map(T::from_pb).collect()
    }
}
