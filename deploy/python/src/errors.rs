//! Turns the client's errors into Python's exceptions.

use std::fmt::Display;

use dos_cluster::{
    client::{ClientError, Effect, ErrorKind, JobError},
    domain::{Cursor, Rejected},
};
use pyo3::{
    exceptions::{PyOSError, PyValueError},
    import_exception,
    prelude::*,
};

import_exception!(dos_cluster._errors, Error);
import_exception!(dos_cluster._errors, Fenced);
import_exception!(dos_cluster._errors, FileChanged);
import_exception!(dos_cluster._errors, NotPermitted);
import_exception!(dos_cluster._errors, OutcomeUnknown);
import_exception!(dos_cluster._errors, Released);
import_exception!(dos_cluster._errors, Rewound);
import_exception!(dos_cluster._errors, RolledBack);
import_exception!(dos_cluster._errors, Timeout);
import_exception!(dos_cluster._errors, Unavailable);

pub(crate) fn exception(error: impl Into<JobError>) -> PyErr {
    let error = error.into();
    let text = error.to_string();
    let error = match error {
        JobError::RolledBack(_) => return RolledBack::new_err(text),
        JobError::FileChanged(_) => return FileChanged::new_err(text),
        JobError::Client(error) => error,
        _ => return Error::new_err(text),
    };

    if let Some(Rejected::Released { first, .. }) = error.rejected() {
        return going_on_at(Released::new_err(text), first);
    }
    let is_fenced = matches!(
        error.rejected(),
        Some(
            Rejected::EpochFenced { .. }
                | Rejected::WriterFenced { .. }
                | Rejected::OpenedMeanwhile { .. }
        )
    );
    let is_outage = matches!(
        error.kind(),
        ErrorKind::CannotConnect | ErrorKind::Unhealthy | ErrorKind::Timeout
    );
    match &error {
        _ if error.is_denied() => NotPermitted::new_err(text),
        _ if is_fenced => Fenced::new_err(text),
        ClientError::Superseded { .. } => Fenced::new_err(text),
        ClientError::JournalCut { .. } => RolledBack::new_err(text),
        ClientError::Rewound { valid, .. } => going_on_at(Rewound::new_err(text), valid),
        ClientError::BadRequest { .. } => PyValueError::new_err(text),
        ClientError::Local { source, .. } => PyOSError::new_err((source.raw_os_error(), text)),
        // A restore that has failed for another reason than an outage would fail again.
        ClientError::AfterTakeover { .. } if !is_outage => Error::new_err(text),
        _ if error.effect() == Effect::Unknown => OutcomeUnknown::new_err(text),
        _ if is_outage => Unavailable::new_err(text),
        _ => Error::new_err(text),
    }
}

/// Tells in an exception where a consumer can go on.
fn going_on_at(error: PyErr, cursor: &Cursor) -> PyErr {
    let set = Python::attach(|py| {
        error.value(py).setattr("position", cursor.offset().0)?;
        error.value(py).setattr("cursor", cursor.to_string())
    });
    set.err().unwrap_or(error)
}

pub(crate) fn bad_value(why: impl Display) -> PyErr {
    PyValueError::new_err(why.to_string())
}
