//! Authorises each gRPC call before its service sees it.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::{self, Next},
    response::Response,
};
use bytes::{Buf, BytesMut};
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use tonic::{Status, service::Routes};

use super::{
    Port,
    audit::{Audited, shortened},
    rules::{self, Need, Object, Rule},
};
use crate::{
    codec::CodecError,
    domain::{JobName, limits::REQUEST_BYTES_MAX},
    env::tls::{Peer, Role},
    node::{context::NodeContext, status::NodeError},
};

/// What gRPC puts before a message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;

/// Puts the check before all of a port's services.
pub(in crate::node) fn guard(routes: Routes, port: Port, context: &Arc<NodeContext>) -> Routes {
    let check = middleware::from_fn_with_state((context.clone(), port), authorise);
    routes.into_axum_router().layer(check).into()
}

/// The only job that the caller may learn of, if it is a writer.
pub(in crate::node) fn confined_to<T>(request: &tonic::Request<T>) -> Option<&JobName> {
    job_in(request.extensions())
}

pub(in crate::node) fn job_in(caller: &tonic::Extensions) -> Option<&JobName> {
    job_of(caller.get::<Arc<Peer>>()?)
}

fn job_of(peer: &Peer) -> Option<&JobName> {
    match peer.role()? {
        Role::Writer(job, _) => Some(job),
        _ => None,
    }
}

async fn authorise(
    State((context, port)): State<(Arc<NodeContext>, Port)>,
    mut request: Request,
    next: Next,
) -> Response {
    let peer = request
        .extensions()
        .get::<Arc<Peer>>()
        .expect("each connection has one")
        .clone();
    let uri = request.uri().clone();
    let rule = rules::of(uri.path());
    let mut object = Object::default();
    if peer.refusal.is_none() && rule.read.is_some() && (rule.is_audited || job_of(&peer).is_some())
    {
        let Some(read) = read_object(request.body_mut(), rule, job_of(&peer)).await else {
            // As a rule its caller has cancelled it, which is no refusal.
            return Status::from(NodeError::from(CodecError::field(
                "request",
                "it is incomplete",
            )))
            .into_http();
        };
        object = read;
    }
    let what = || {
        format!("{} {object}", uri.path().trim_start_matches("/dos.v1."))
            .trim_end()
            .to_owned()
    };
    let need = if port == Port::Peer && peer.refusal.is_some() {
        Need::Node
    } else {
        rule.need
    };
    let refusal = match (&peer.refusal, peer.role()) {
        _ if need == Need::Nothing => None,
        (Some(refusal), _) => Some(refusal.clone()),
        (None, Some(role)) => {
            (!need.allows(role, &object)).then(|| format!("this certificate has the role {role}"))
        }
        (None, None) => None, // TLS is not required
    };
    if let Some(refusal) = refusal {
        let why = match context.security.credentials {
            Some(_) => format!("{}, and {refusal}", shortened(&need.in_words(&object))),
            None => refusal,
        };
        context.security.refusals.log(&peer, &what(), &why);
        return Status::from(NodeError::Denied(why)).into_http();
    }
    if !rule.is_audited || object.is_routine {
        return next.run(request).await;
    }
    let mut audited = Audited::new(peer, what());
    let response = next.run(request).await;
    audited.note(response.headers());
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(trailers) = frame.trailers_ref() {
                audited.note(trailers);
            }
            frame
        }))
    })
}

/// Reads what the first message is about, and puts it back for the service. One that cannot be read is about nothing, which no writer has.
/// `None` if the call ends before it.
async fn read_object(body: &mut Body, rule: Rule, own_job: Option<&JobName>) -> Option<Object> {
    let mut rest = std::mem::take(body).into_data_stream();
    let mut bytes = BytesMut::new();
    let end = loop {
        if let Some(mut prefix) = bytes.get(..PREFIX_BYTES) {
            let (is_compressed, length) = (prefix.get_u8() != 0, prefix.get_u32() as usize);
            if is_compressed || length > REQUEST_BYTES_MAX {
                break None;
            } else if bytes.len() >= PREFIX_BYTES + length {
                break Some(PREFIX_BYTES + length);
            }
        }
        bytes.extend_from_slice(&rest.next().await?.ok()?);
    };
    let object = end.and_then(|end| rule.read?(&bytes[PREFIX_BYTES..end], own_job));
    *body = Body::from_stream(stream::iter([Ok(bytes.freeze())]).chain(rest));
    Some(object.unwrap_or_default())
}
