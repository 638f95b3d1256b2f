//! The other side of a connection.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;

use super::{Certificate, Role, files::Certificates};
use crate::env::net::Traffic;

#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(crate) address: Option<SocketAddr>,
    /// What the handshake has verified; empty without a certificate.
    pub(crate) chain: Certificates,
    pub(crate) certificate: Option<Certificate>,
    /// Why it is a stranger, whose connection is only kept to tell it so.
    pub(crate) refusal: Option<String>,
    pub(crate) cut: Arc<Cut>,
    pub(crate) traffic: Traffic,
}

impl Peer {
    pub(crate) fn role(&self) -> Option<&Role> {
        Some(&self.certificate.as_ref()?.subject.role)
    }
}

/// Ends a connection that another task reads and writes.
#[derive(Debug, Default)]
pub(crate) struct Cut {
    is_cut: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Cut {
    pub(crate) fn now(&self) {
        self.is_cut.store(true, Ordering::Release);
        self.reader.wake();
        self.writer.wake();
    }

    /// Awaits work that reads the connection; `None` if that is cut first.
    pub(crate) async fn unless<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = Box::pin(work);
        std::future::poll_fn(|task| match self.ends_read(task) {
            true => Poll::Ready(None),
            false => work.as_mut().poll(task).map(Some),
        })
        .await
    }

    /// Whether it is cut; if not, the task is woken then.
    pub(crate) fn ends_read(&self, task: &Context<'_>) -> bool {
        self.reader.register(task.waker());
        self.is_cut.load(Ordering::Acquire)
    }

    /// The same for the task that writes.
    pub(crate) fn ends_write(&self, task: &Context<'_>) -> bool {
        self.writer.register(task.waker());
        self.is_cut.load(Ordering::Acquire)
    }
}
