//! The address of a store and its credentials, from the usual `AWS_*` variables.

use std::{collections::BTreeMap, time::Duration};

use object_store::{
    ClientOptions,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
};

use super::{
    answers::{Connector, TokenService},
    self_signed::SelfSigned,
};
use crate::{
    backup::Error,
    console::{Failure, cannot},
    env::{fs, tls::Pem},
};

const KEYS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
/// In the order of their precedence.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
const REGIONS: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];
const FULL_URI: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
const TOKEN: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN";
const TOKEN_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";

/// Variables that were checked.
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    pub(super) fn from_environment(instance_credentials: bool) -> Result<Self, Error> {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self::new(variables, instance_credentials)
    }

    fn new(
        variables: impl Iterator<Item = (String, String)>,
        instance_credentials: bool,
    ) -> Result<Self, Error> {
        // A secret that was made from a file ends with a newline.
        let variables: BTreeMap<_, _> = variables
            .map(|(name, value)| (name, value.trim().to_owned()))
            .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
            .collect();
        let missing = KEYS.into_iter().filter(|key| !variables.contains_key(*key));
        let missing: Vec<_> = missing.collect();
        // IMPORTANT: without keys object_store asks a cloud's metadata address, whoever answers there.
        if missing.len() == 1 || !(missing.is_empty() || instance_credentials) {
            return Err(Error::NoCredentials(missing));
        }
        for (name, value) in &variables {
            check(name, value).map_err(|why| Failure::usage(format!("{name} {why}")))?;
        }
        Ok(Self(variables))
    }

    pub(super) fn has_keys(&self) -> bool {
        self.0.contains_key(KEYS[0])
    }

    /// A container's token service whose token is in a variable, or that needs none.
    fn token_service(&self) -> Option<TokenService> {
        let uri = self
            .0
            .get(FULL_URI)
            .filter(|_| !self.0.contains_key(TOKEN_FILE))?;
        Some(TokenService {
            uri: uri.parse().ok()?,
            token: self.0.get(TOKEN).and_then(|it| it.parse().ok()),
        })
    }

    pub(super) fn builder(&self, timeout: Duration) -> Result<AmazonS3Builder, Failure> {
        let endpoint = ENDPOINTS.iter().find_map(|name| self.0.get(*name));
        let is_plaintext = endpoint.is_some_and(|url| url.starts_with("http://"));
        let options = ClientOptions::new()
            .with_allow_http(is_plaintext)
            .with_no_system_certificates(is_plaintext && self.has_keys())
            // This includes the lookup of the name, which may take 5 s and more.
            .with_connect_timeout((timeout / 10 * 9).max(Duration::from_secs(5)))
            .with_timeout_disabled();
        let (mut roots, mut self_signed) = (Vec::new(), None);
        if let Some(path) = self.0.get("AWS_CA_BUNDLE") {
            fs::metadata(path).map_err(|error| cannot("read", path.as_ref(), &error))?;
            let bundle = Pem::read(path.as_ref()).and_then(|it| it.certificates());
            let bundle = bundle.map_err(|why| Failure::usage(format!("AWS_CA_BUNDLE: {why}")))?;
            roots.extend(
                bundle
                    .iter()
                    .flat_map(|der| reqwest::Certificate::from_der(der)),
            );
            self_signed = endpoint
                .filter(|_| !is_plaintext)
                .and_then(|url| SelfSigned::find(&bundle, url));
        }
        let mut builder = AmazonS3Builder::new()
            .with_client_options(options)
            .with_http_connector(Connector {
                roots,
                self_signed,
                token_service: self.token_service(),
            });
        if self.token_service().is_some() {
            // Without a token file, object_store would take the machine's role instead.
            builder = builder.with_config(
                AmazonS3ConfigKey::ContainerAuthorizationTokenFile,
                "/dev/null",
            );
        }
        for (name, value) in &self.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() {
                builder = builder.with_config(key, value);
            }
        }
        Ok(builder)
    }
}

/// Refuses values that cannot be part of a request, at which object_store would panic. Never repeats one: it may be a secret.
fn check(name: &str, value: &str) -> Result<(), &'static str> {
    let is_read = [&KEYS[..], &ENDPOINTS, &REGIONS, &["AWS_SESSION_TOKEN"]]
        .concat()
        .contains(&name);
    if is_read
        && ['"', '\'']
            .into_iter()
            .any(|quote| value.starts_with(quote) && value.ends_with(quote))
    {
        return Err(
            "is in quotes: remove them. `kubectl --from-env-file` and `docker --env-file` keep quotes as part of the value",
        );
    }
    if ENDPOINTS.contains(&name) {
        let has_scheme = value.starts_with("https://") || value.starts_with("http://");
        let parses = value.parse::<http::Uri>().is_ok() && reqwest::Url::parse(value).is_ok();
        if !has_scheme || !parses || value.contains(['@', '?', '#']) {
            return Err("must be a URL such as https://s3.example:9000");
        }
    }
    if name == FULL_URI
        && !value
            .parse::<http::Uri>()
            .is_ok_and(|it| it.scheme().is_some())
    {
        return Err("must be a URL such as http://127.0.0.1:9911/credentials");
    }
    if name == TOKEN && value.parse::<http::HeaderValue>().is_err() {
        return Err("must be one line");
    }
    if REGIONS.contains(&name) && !super::address::is_label(value) {
        return Err("must be a region such as eu-central-1");
    }
    let is_header = [KEYS[0], "AWS_SESSION_TOKEN"].contains(&name);
    if is_header && !value.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("must be printable ASCII without blanks");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds no store.
    #[test]
    fn only_both_keys_or_the_explicit_setting_are_credentials() {
        for (id, secret, instance, is_accepted) in [
            ("id", "secret\n", false, true),
            ("", "", false, false),
            (" ", "\n", false, false),
            ("id", "", false, false),
            ("", "secret", true, false),
            ("i\nd", "secret", false, false),
            ("", "", true, true),
        ] {
            let names = KEYS.map(str::to_owned).into_iter();
            let settings = Settings::new(names.zip([id, secret].map(str::to_owned)), instance);
            assert_eq!(settings.is_ok(), is_accepted, "{id:?} {secret:?}");
        }
    }
}
