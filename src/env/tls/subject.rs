//! Who a certificate stands for: the URI `dos-cluster://CLUSTER/ROLE`, for a writer followed by `/JOB` or `/JOB/WORKER`.

use std::{fmt, str::FromStr};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::domain::{JobName, WorkerName};

pub(super) const SCHEME: &str = "dos-cluster://";
pub(super) const EXPECTED: &str = "dos-cluster://CLUSTER/ROLE, where ROLE is node, admin, backup, viewer, writer/JOB or writer/JOB/WORKER";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Role {
    Node,
    Admin,
    /// Of a whole job, or of one worker.
    Writer(JobName, Option<WorkerName>),
    Backup,
    Viewer,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Subject {
    /// A name, for the cluster's id is drawn after the certificates exist.
    pub(crate) cluster: String,
    pub(crate) role: Role,
}

/// Checks a cluster's name. Other TLS libraries reject a URI whose host is no DNS name.
pub(crate) fn cluster_name(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .bytes()
                .all(|c| c.is_ascii_alphanumeric() || c == b'-')
    };
    if text.len() > 63 || !text.split('.').all(is_label) {
        return Err(
            "a cluster's name must have 1 to 63 letters, digits, dashes and dots".to_owned(),
        );
    }
    Ok(text.to_ascii_lowercase())
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Admin => f.write_str("admin"),
            Self::Writer(job, None) => write!(f, "writer of {job}"),
            Self::Writer(job, Some(worker)) => write!(f, "writer of {job}/{worker}"),
            Self::Backup => f.write_str("backup"),
            Self::Viewer => f.write_str("viewer"),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/", self.cluster)?;
        let Role::Writer(job, worker) = &self.role else {
            return self.role.fmt(f);
        };
        write!(f, "writer/{}", utf8_percent_encode(job.as_str(), ESCAPED))?;
        worker
            .iter()
            .try_for_each(|worker| write!(f, "/{}", utf8_percent_encode(worker.as_str(), ESCAPED)))
    }
}

impl FromStr for Subject {
    type Err = String;

    fn from_str(uri: &str) -> Result<Self, String> {
        parse(uri).ok_or_else(|| {
            format!("its subject alternative name {uri:?} is not of the form {EXPECTED}")
        })
    }
}

fn parse(uri: &str) -> Option<Subject> {
    fn name<T: FromStr>(part: &str) -> Option<T> {
        percent_decode_str(part).decode_utf8().ok()?.parse().ok()
    }
    let parts: Vec<_> = uri.strip_prefix(SCHEME)?.split('/').collect();
    let role = match parts[1..] {
        ["node"] => Role::Node,
        ["admin"] => Role::Admin,
        ["writer", job] => Role::Writer(name(job)?, None),
        ["writer", job, worker] => Role::Writer(name(job)?, Some(name(worker)?)),
        ["backup"] => Role::Backup,
        ["viewer"] => Role::Viewer,
        _ => return None,
    };
    let cluster = cluster_name(parts[0]).ok()?;
    Some(Subject { cluster, role })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_the_uri() {
        let role = Role::Writer("a b%2F?#".parse().unwrap(), "wörker-1".parse().ok());
        let subject = Subject {
            cluster: "prod".into(),
            role,
        };
        let uri = subject.to_string();
        assert_eq!(
            uri,
            "dos-cluster://prod/writer/a%20b%252F%3F%23/w%C3%B6rker-1"
        );
        assert_eq!(uri.parse(), Ok(subject));
    }

    #[test]
    fn an_unclear_uri_gives_no_role() {
        for rest in [
            "",
            "c",
            "/admin",
            "c/admin/j",
            "c/Admin",
            "u@c/admin",
            "c/writer",
            "c/writer/j/",
            "c/writer/j%2Fw",
            "c/writer/j/w/x",
        ] {
            assert_eq!(parse(&format!("{SCHEME}{rest}")), None, "{rest}");
        }
    }
}
