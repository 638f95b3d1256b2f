//! Checks the answers that object_store would believe: it takes any page with status 200 for an empty listing, any page with an `ETag`
//! for an object or a finished upload, and a cut listing for a whole one.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::{Method, header};
use http_body_util::{BodyExt, Limited};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};
use serde::Deserialize;

use super::{connection, self_signed::SelfSigned};

/// A page has 1,000 keys of 1 KiB at most.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The storage classes whose objects must be restored before they can be read.
const ARCHIVES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

/// The keys of a page that are in an archive class; an extension of its answer.
#[derive(Debug, Clone, Default)]
pub(super) struct Archived(pub(super) BTreeSet<String>);

/// An answer that names another place for the request. It is not followed, so credentials go only to the configured endpoint.
#[derive(Debug, thiserror::Error)]
#[error("the endpoint redirects the request to {0}, and dos-cluster follows no redirect")]
pub(super) struct Redirect(String);

/// Where a container gets its credentials, and the `Authorization` header that object_store can read only from a file.
#[derive(Clone)]
pub(super) struct TokenService {
    pub(super) uri: http::Uri,
    pub(super) token: Option<http::HeaderValue>,
}

impl std::fmt::Debug for TokenService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenService")
    }
}

#[derive(Debug)]
pub(super) struct Connector {
    /// The certificates of `AWS_CA_BUNDLE`.
    pub(super) roots: Vec<reqwest::Certificate>,
    pub(super) self_signed: Option<SelfSigned>,
    pub(super) token_service: Option<TokenService>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let self_signed = self
            .self_signed
            .as_ref()
            .map(|it| Ok::<_, object_store::Error>((it.host.clone(), it.client(options)?)));
        Ok(HttpClient::new(Checked {
            usual: connection::client(connection::trusting(&self.roots, options), options)?,
            self_signed: self_signed.transpose()?,
            token_service: self.token_service.clone(),
        }))
    }
}

#[derive(Debug)]
struct Checked {
    usual: HttpClient,
    /// A host, and the client for it.
    self_signed: Option<(String, HttpClient)>,
    token_service: Option<TokenService>,
}

#[tonic::async_trait]
impl HttpService for Checked {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if let Some(service) = self
            .token_service
            .as_ref()
            .filter(|it| it.uri == *request.uri())
        {
            let headers = request.headers_mut();
            headers.remove(header::AUTHORIZATION);
            headers.extend(service.token.clone().map(|it| (header::AUTHORIZATION, it)));
        }

        let uri = request.uri();
        let is_listing = uri.query().is_some_and(|it| it.contains("list-type=2"));
        // Requests for credentials come here too, and are not signed.
        let is_signed = request.headers().contains_key("x-amz-content-sha256");
        let is_change = is_signed && [Method::PUT, Method::DELETE].contains(request.method());
        let own = self
            .self_signed
            .as_ref()
            .filter(|(host, _)| uri.host() == Some(host));
        let answer = own
            .map_or(&self.usual, |(_, client)| client)
            .execute(request)
            .await?;
        if answer.status().is_redirection()
            && let Some(location) = answer.headers().get(header::LOCATION)
        {
            // The query may have a signature.
            let place = location.to_str().ok().and_then(|it| it.split('?').next());
            let redirect = Redirect(place.unwrap_or("another place").into());
            return Err(HttpError::new(HttpErrorKind::Decode, redirect));
        }

        match answer.status().is_success() {
            true if is_listing => check_listing(answer).await,
            true if is_change => check_empty(answer).await,
            true if is_web_page(&answer) => Err(wrong("a web page")),
            _ => Ok(answer),
        }
    }
}

/// Some stores give their empty answers the type of a web page, and some guess an object's type from its content. Such an object has
/// an `ETag` and headers of S3. A file server gives its pages only the `ETag`.
fn is_web_page(answer: &HttpResponse) -> bool {
    let headers = answer.headers();
    let kind = headers.get(header::CONTENT_TYPE);
    let is_object = headers.contains_key(header::ETAG)
        && headers.keys().any(|it| it.as_str().starts_with("x-amz-"));
    answer.status() == 200
        && kind.is_some_and(|it| it.as_bytes().starts_with(b"text/html"))
        && headers
            .get(header::CONTENT_LENGTH)
            .is_none_or(|it| it != "0")
        && !is_object
}

/// A store confirms an upload or a removal without a body. So whoever sends a body has not done the work.
async fn check_empty(answer: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = read_whole(answer).await?;
    match body.trim_ascii().is_empty() {
        true => Ok(HttpResponse::from_parts(head, body.into())),
        false => Err(wrong("a page of its own, and not as an S3 store does")),
    }
}

async fn read_whole(answer: HttpResponse) -> Result<(http::response::Parts, Bytes), HttpError> {
    let (head, body) = answer.into_parts();
    let body = Limited::new(body, PAGE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?;
    Ok((head, body.to_bytes()))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    is_truncated: bool,
    #[serde(default)]
    next_continuation_token: String,
    #[serde(default)]
    contents: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    #[serde(default)]
    storage_class: String,
}

async fn check_listing(answer: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = read_whole(answer).await?;
    let page: Page = quick_xml::de::from_reader(&body[..])
        .map_err(|_| wrong("something that is not a listing of S3 objects"))?;
    if page.is_truncated && page.next_continuation_token.is_empty() {
        return Err(wrong("a truncated listing that has no continuation token"));
    }
    let archived = page
        .contents
        .into_iter()
        .filter(|it| ARCHIVES.contains(&&*it.storage_class));
    head.extensions
        .insert(Archived(archived.map(|it| it.key).collect()));
    Ok(HttpResponse::from_parts(head, body.into()))
}

fn wrong(what: &str) -> HttpError {
    HttpError::new_boxed(
        HttpErrorKind::Decode,
        format!("the endpoint answers with {what}").into(),
    )
}
