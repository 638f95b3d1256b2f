//! `s3://bucket/prefix`.

use std::{fmt, str::FromStr};

use object_store::path::Path;

/// A prefix in a bucket; it may be empty.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    pub(super) bucket: String,
    pub(super) prefix: Path,
}

/// Whether the text can be a part of a host name, and of a path.
pub(super) fn is_label(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(is_allowed)
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rest = text.strip_prefix("s3://");
        let rest = rest.ok_or("expected s3://BUCKET/PREFIX")?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if !is_label(bucket) || bucket.len() > 255 {
            return Err(format!(
                "{bucket:?} is not a bucket name; if it is the S3 server's address, put that in \
                 AWS_ENDPOINT_URL instead"
            ));
        }
        // A key has 1024 bytes at most.
        if prefix.len() > 900 {
            return Err("the prefix is longer than 900 bytes".to_owned());
        }
        Ok(Self {
            bucket: bucket.to_owned(),
            prefix: Path::parse(prefix).map_err(|error| error.to_string())?,
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("s3://{}/{}", self.bucket, self.prefix);
        f.write_str(text.trim_end_matches('/'))
    }
}
