//! Makes the HTTP clients. object_store's own would follow redirects, and take the session token to any host that a redirect names.

use object_store::{ClientConfigKey, ClientOptions, client::HttpClient};
use reqwest::{Certificate, ClientBuilder, NoProxy, Proxy, redirect};

/// Completes a client whose `builder` has its TLS settings already.
pub(super) fn client(
    builder: ClientBuilder,
    options: &ClientOptions,
) -> object_store::Result<HttpClient> {
    let client = configure(builder, options).and_then(ClientBuilder::build);
    client
        .map(HttpClient::new)
        .map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: error.into(),
        })
}

/// Begins a client that trusts these `roots` too.
pub(super) fn trusting(roots: &[Certificate], options: &ClientOptions) -> ClientBuilder {
    let pem = options.get_config_value(&ClientConfigKey::ProxyCaCertificate);
    let of_proxy = pem.and_then(|it| Certificate::from_pem(it.as_bytes()).ok());
    let roots = roots.iter().cloned().chain(of_proxy);
    let builder = match is_set(options, ClientConfigKey::NoSystemCertificates) {
        true => ClientBuilder::new().tls_certs_only(roots),
        false => ClientBuilder::new().tls_certs_merge(roots),
    };
    builder.danger_accept_invalid_certs(is_set(options, ClientConfigKey::AllowInvalidCertificates))
}

fn configure(builder: ClientBuilder, options: &ClientOptions) -> reqwest::Result<ClientBuilder> {
    let value = |key| options.get_config_value(&key);
    let duration = |key| value(key).and_then(|it| humantime::parse_duration(&it).ok());
    let mut builder = builder
        .redirect(redirect::Policy::none())
        .user_agent(concat!("dos-cluster/", env!("CARGO_PKG_VERSION")))
        .https_only(!is_set(options, ClientConfigKey::AllowHttp))
        .http1_only();

    if let Some(limit) = duration(ClientConfigKey::ConnectTimeout) {
        builder = builder.connect_timeout(limit);
    }
    if let Some(limit) = duration(ClientConfigKey::Timeout) {
        builder = builder.timeout(limit);
    }
    if let Some(url) = value(ClientConfigKey::ProxyUrl) {
        let excluded = value(ClientConfigKey::ProxyExcludes);
        let excluded = excluded.and_then(|it| NoProxy::from_string(&it));
        builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
    }
    Ok(builder)
}

fn is_set(options: &ClientOptions, key: ClientConfigKey) -> bool {
    let value = options.get_config_value(&key).unwrap_or_default();
    ["1", "true", "on", "yes", "y"].contains(&&*value.to_ascii_lowercase())
}
