//! Converts arguments, with errors that name them. Each function has the name of its argument.

use std::{collections::BTreeMap, fmt::Display, path::PathBuf, str::FromStr, time::Duration};

use dos_cluster::{
    client::CopyPoint,
    domain::{Addresses, CheckpointId, Cursor, JournalRef, Offset, WorkerName},
};
use pyo3::{
    exceptions::{PyOverflowError, PyTypeError},
    prelude::*,
    pybacked::PyBackedBytes,
    types::{PyBytes, PyMemoryView, PyString},
};

use crate::{errors::bad_value, job::Checkpoint};

type Given<'a, 'py> = &'a Bound<'py, PyAny>;

fn wrong_type(name: &str, expected: &str, given: Given<'_, '_>) -> PyErr {
    let found = given
        .get_type()
        .name()
        .map_or_else(|_| "that".into(), |it| it.to_string());
    PyTypeError::new_err(format!("`{name}` must be {expected}, not {found}"))
}

fn extract<'py, T: FromPyObjectOwned<'py>>(
    name: &str,
    expected: &str,
    given: Given<'_, 'py>,
) -> PyResult<T> {
    given.extract::<T>().map_err(|error| {
        let error: PyErr = error.into();
        match error.is_instance_of::<PyTypeError>(given.py()) {
            true => wrong_type(name, expected, given),
            false if error.is_instance_of::<PyOverflowError>(given.py()) => {
                PyOverflowError::new_err(format!("`{name}` must be {expected}, not {given}"))
            }
            false => error,
        }
    })
}

pub(crate) fn parse<T: FromStr<Err: Display>>(name: &str, text: &str) -> PyResult<T> {
    text.parse()
        .map_err(|why| bad_value(format!("`{name}`: {why}")))
}

/// Defines the arguments that need only their type checked.
macro_rules! plain {
    ($($name:ident: $type:ty = $expected:expr;)*) => {$(
        pub(crate) fn $name(given: Given<'_, '_>) -> PyResult<$type> {
            extract(stringify!($name), $expected, given)
        }
    )*};
}

const COUNT: &str = "an int of 0 or more";

plain! {
    name: String = "a str";
    savepoint: String = "a str";
    identity: Option<PathBuf> = "a path";
    confirmed: Option<bool> = "True, False or None";
    scan: bool = "True or False";
    offset: u64 = COUNT;
    length: u64 = COUNT;
    size: Option<usize> = COUNT;
    rollback_epoch: u64 = COUNT;
    number: u64 = COUNT;
}

pub(crate) fn start(given: Given<'_, '_>) -> PyResult<Cursor> {
    match given.extract::<String>() {
        Ok(text) => parse("start", &text),
        Err(_) => Ok(Offset(extract("start", "a cursor, or an int of 0 or more", given)?).into()),
    }
}

pub(crate) fn optional_offset(given: Given<'_, '_>) -> PyResult<Option<u64>> {
    extract("offset", COUNT, given)
}

/// The argument `timeout`.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub(crate) Duration);

impl Seconds {
    pub(crate) fn new(seconds: f64) -> PyResult<Self> {
        match seconds >= 0.0 {
            true => Ok(Self(
                Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX),
            )),
            false => Err(bad_value(format!(
                "`timeout` must be 0 seconds or more, not {seconds}"
            ))),
        }
    }
}

pub(crate) fn timeout(given: Given<'_, '_>) -> PyResult<f64> {
    extract("timeout", "a number of seconds", given)
}

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(given: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        Self::new(timeout(&given)?)
    }
}

fn strings(name: &str, example: &str, given: Given<'_, '_>) -> PyResult<Vec<String>> {
    let wrong = || wrong_type(name, &format!("a list of str, such as {example}"), given);
    if given.is_instance_of::<PyString>() {
        return Err(wrong());
    }
    let items = given.try_iter().map_err(|_| wrong())?.enumerate();
    items
        .map(|(nth, it)| extract(&format!("{name}[{nth}]"), "a str", &it?))
        .collect()
}

pub(crate) fn endpoints(given: Given<'_, '_>) -> PyResult<Option<String>> {
    given.extract().or_else(|_| {
        Ok(Some(
            strings("endpoints", r#"["n1:7420"]"#, given)?.join(","),
        ))
    })
}

pub(crate) fn workers(given: Given<'_, '_>) -> PyResult<Vec<WorkerName>> {
    let names = strings("workers", r#"["w1", "w2"]"#, given)?;
    names.iter().map(|it| parse("workers", it)).collect()
}

pub(crate) fn exclude(given: Given<'_, '_>) -> PyResult<Option<Vec<String>>> {
    (!given.is_none())
        .then(|| strings("exclude", r#"["*.tmp"]"#, given))
        .transpose()
}

pub(crate) fn worker(given: Given<'_, '_>) -> PyResult<WorkerName> {
    parse("worker", &extract::<String>("worker", "a str", given)?)
}

pub(crate) fn journal(given: Given<'_, '_>) -> PyResult<JournalRef> {
    parse(
        "journal",
        &extract::<String>("journal", r#"a str, as in "JOB/WORKER/NAME""#, given)?,
    )
}

/// Absolute, because the program may change its working directory later.
pub(crate) fn directory(given: Given<'_, '_>) -> PyResult<PathBuf> {
    let path = std::path::absolute(extract::<PathBuf>("directory", "a path", given)?);
    path.map_err(|why| std::io::Error::new(why.kind(), format!("`directory`: {why}")).into())
}

pub(crate) fn path(given: Given<'_, '_>) -> PyResult<String> {
    let path = extract::<PathBuf>("path", "a path", given)?.into_os_string();
    path.into_string()
        .map_err(|path| bad_value(format!("`path` must be UTF-8, unlike {path:?}")))
}

pub(crate) fn checkpoint(given: Given<'_, '_>) -> PyResult<CheckpointId> {
    let found = given.cast::<Checkpoint>();
    Ok(found
        .map_err(|_| wrong_type("checkpoint", "a Checkpoint", given))?
        .get()
        .0)
}

pub(crate) fn at(given: Given<'_, '_>) -> PyResult<Option<CopyPoint>> {
    if let Ok(id) = checkpoint(given) {
        return Ok(Some(CopyPoint::Checkpoint(id)));
    }
    let name: Option<String> = extract("at", "a savepoint's name or a Checkpoint", given)?;
    Ok(name.map(CopyPoint::Savepoint))
}

pub(crate) fn addresses(given: Given<'_, '_>) -> PyResult<Addresses> {
    let expected = r#"a dict of str, such as {"data": "HOST:PORT"}"#;
    let by_role: BTreeMap<String, String> = extract("addresses", expected, given)?;
    Addresses::new(by_role).map_err(|why| bad_value(format!("`addresses`: {why}")))
}

/// The bytes of any buffer, in the order of C. All but `bytes` are copied, because they may change.
pub(crate) fn data(given: Given<'_, '_>) -> PyResult<PyBackedBytes> {
    if let Ok(bytes) = given.cast::<PyBytes>() {
        return Ok(bytes.clone().into());
    }

    let view = PyMemoryView::from(given).map_err(|cause| {
        match cause.is_instance_of::<PyTypeError>(given.py()) {
            true => wrong_type("data", "bytes or another buffer", given),
            false => bad_value(format!(
                "`data` gives no buffer, so convert it to bytes: {}",
                cause.value(given.py())
            )),
        }
    })?;

    // In a buffer's format, `O` is a pointer to an object. Names of fields stand between colons.
    let format: String = view.getattr("format")?.extract()?;
    if format.split(':').step_by(2).any(|it| it.contains('O')) {
        return Err(PyTypeError::new_err(
            "`data` holds Python objects, whose bytes are only addresses; serialise it first",
        ));
    }
    Ok(view.call_method0("tobytes")?.cast_into::<PyBytes>()?.into())
}
