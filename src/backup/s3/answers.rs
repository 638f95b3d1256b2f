//! Checks the answers that object_store would believe: it takes any page with status 200 for an empty listing, and a cut one for a whole.

use std::collections::BTreeSet;

use http_body_util::{BodyExt, Limited};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};
use serde::Deserialize;

use super::self_signed::SelfSigned;

/// A page has 1,000 keys of 1 KiB at most.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The storage classes whose objects must be restored before they can be read.
const ARCHIVES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

/// The keys of a page that are in an archive class; an extension of its answer.
#[derive(Debug, Clone, Default)]
pub(super) struct Archived(pub(super) BTreeSet<String>);

#[derive(Debug)]
pub(super) struct Connector(pub(super) Option<SelfSigned>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let self_signed = self
            .0
            .as_ref()
            .map(|it| Ok::<_, object_store::Error>((it.host.clone(), it.client(options)?)));
        Ok(HttpClient::new(Checked {
            usual: ReqwestConnector::default().connect(options)?,
            self_signed: self_signed.transpose()?,
        }))
    }
}

#[derive(Debug)]
struct Checked {
    usual: HttpClient,
    /// A host, and the client for it.
    self_signed: Option<(String, HttpClient)>,
}

#[tonic::async_trait]
impl HttpService for Checked {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let uri = request.uri();
        let is_listing = uri.query().is_some_and(|it| it.contains("list-type=2"));
        let own = self
            .self_signed
            .as_ref()
            .filter(|(host, _)| uri.host() == Some(host));
        let answer = own
            .map_or(&self.usual, |(_, client)| client)
            .execute(request)
            .await?;
        let kind = answer.headers().get(http::header::CONTENT_TYPE);
        match answer.status().is_success() {
            true if is_listing => check_listing(answer).await,

            true if kind.is_some_and(|it| it.as_bytes().starts_with(b"text/html"))
                && has_foreign_body(&answer) =>
            {
                Err(wrong("a web page"))
            }
            _ => Ok(answer),
        }
    }
}

/// Some stores give their empty answers the type of a web page. An object has an `ETag`, whatever its type.
fn has_foreign_body(answer: &HttpResponse) -> bool {
    let headers = answer.headers();
    answer.status() == 200
        && !headers.contains_key(http::header::ETAG)
        && headers
            .get(http::header::CONTENT_LENGTH)
            .is_none_or(|it| it != "0")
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
    let (mut head, body) = answer.into_parts();
    let body = Limited::new(body, PAGE_BYTES_MAX).collect().await;
    let body = body
        .map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?
        .to_bytes();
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
