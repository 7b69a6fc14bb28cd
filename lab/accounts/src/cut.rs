//! Simulates partitions by wrapping this process's network and lease store. Datagrams are dropped and streams
//! stall, as with an unplugged cable. Storage always stays reachable.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};

use actix_memberlist::internal::lock;
use actix_memberlist::network::{Binding, Connection, Dialing, Endpoint, Network, SystemNetwork};
use actix_memberlist_services::{LeaseStore, LeaseStoreError};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The network faults that currently apply to this process.
#[derive(Serialize, Deserialize)]
pub(crate) struct Cut {
    pub(crate) all_nodes: bool,
    /// Individual peers to block. Each peer must also block this node, because an accepted stream does not
    /// identify its sender.
    pub(crate) nodes: Vec<SocketAddr>,
    pub(crate) lease_store: bool,
    /// The delay added to this process's storage requests, in milliseconds.
    pub(crate) storage_delay_ms: u64,
}

impl Cut {
    pub(crate) const NONE: Self =
        Self { all_nodes: false, nodes: Vec::new(), lease_store: false, storage_delay_ms: 0 };

    fn blocks(&self, node: SocketAddr) -> bool {
        self.all_nodes || self.nodes.contains(&node)
    }
}

/// Locks the current partition and the wakers of the tasks that it blocks.
fn state() -> MutexGuard<'static, (Cut, Vec<Waker>)> {
    static STATE: Mutex<(Cut, Vec<Waker>)> = Mutex::new((Cut::NONE, Vec::new()));
    lock(&STATE)
}

pub(crate) fn set(cut: Cut) {
    let (_, waiting) = std::mem::replace(&mut *state(), (cut, Vec::new()));
    waiting.into_iter().for_each(Waker::wake);
}

pub(crate) fn storage_delay_ms() -> u64 {
    state().0.storage_delay_ms
}

/// Returns `Pending` while `blocks` is true for the current partition.
fn poll_open(cx: &Context<'_>, blocks: impl Fn(&Cut) -> bool) -> Poll<()> {
    let (cut, waiting) = &mut *state();
    if !blocks(cut) {
        return Poll::Ready(());
    }
    if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
        waiting.push(cx.waker().clone());
    }
    Poll::Pending
}

/// A network or endpoint that obeys the current partition.
pub(crate) struct Cuttable<T>(pub(crate) T);

/// A stream that obeys the current partition, with its remote address.
struct Stream(Box<dyn Connection>, SocketAddr);

impl Network for Cuttable<SystemNetwork> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let binding = self.0.bind(addr);
        Box::pin(async { Ok(Arc::new(Cuttable(binding.await?)) as Arc<dyn Endpoint>) })
    }
}

impl Endpoint for Cuttable<Arc<dyn Endpoint>> {
    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let received = self.0.try_recv(buf)?;
            if !state().0.blocks(received.1) {
                return Ok(received);
            }
        }
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        if state().0.blocks(to) { Ok(()) } else { self.0.try_send(datagram, to) }
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        ready!(poll_open(cx, |cut| cut.all_nodes));
        self.0.poll_accept(cx).map_ok(|(stream, from)| (Box::new(Stream(stream, from)) as _, from))
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        let endpoint = self.0.clone();
        Box::pin(async move {
            poll_fn(|cx| poll_open(cx, |cut| cut.blocks(to))).await;
            Ok(Box::new(Stream(endpoint.dial(to).await?, to)) as _)
        })
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(poll_open(cx, |cut| cut.blocks(self.1)));
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(poll_open(cx, |cut| cut.blocks(self.1)));
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(poll_open(cx, |cut| cut.blocks(self.1)));
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// A lease store that obeys the current partition. Names are prefixed with the run's name, so that runs can
/// share a server.
pub(crate) struct RunLeaseStore<R> {
    pub(crate) run: String,
    pub(crate) shared: R,
}

impl<R: LeaseStore> LeaseStore for RunLeaseStore<R> {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        poll_fn(|cx| poll_open(cx, |cut| cut.lease_store)).await;
        self.shared.read(&format!("{}/{name}", self.run)).await
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        poll_fn(|cx| poll_open(cx, |cut| cut.lease_store)).await;
        self.shared.compare_and_swap(&format!("{}/{name}", self.run), number, value).await
    }
}
