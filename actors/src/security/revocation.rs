//! Ends connections whose key has been removed.
//!
//! A connection derives its own keys during the handshake and never consults the keyring again. Without
//! revocation, a host that knows only a removed key could keep using its open connections indefinitely.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use memberlist_protocol::keyring::KeyId;
use tokio::sync::oneshot;

/// The error of a connection that has been revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the connection's key was removed, or encryption became required")]
pub(crate) struct Revoked;

/// The open connections. Each entry has the ID of the connection's key, or `None` if it is unencrypted. Dropping
/// the entry's sender revokes the connection.
#[derive(Debug, Default)]
pub(super) struct Connections(Vec<(Option<KeyId>, oneshot::Sender<()>)>);

impl Connections {
    /// Adds a connection, and returns the future that tells it when to end.
    pub(super) fn register(&mut self, key: Option<KeyId>) -> Revocation {
        let Self(entries) = self;
        // Closed connections are pruned only when the list is full. The list then gets room for twice the
        // remaining entries, so the amortized cost is constant.
        if entries.len() == entries.capacity() {
            entries.retain(|(_, sender)| !sender.is_closed());
            entries.reserve(entries.len());
        }

        let (sender, receiver) = oneshot::channel();
        entries.push((key, sender));
        Revocation::Pending(receiver)
    }

    /// Revokes each connection for which `is_accepted` returns false.
    pub(super) fn retain(&mut self, is_accepted: impl Fn(Option<KeyId>) -> bool) {
        let Self(entries) = self;
        entries.retain(|(key, _)| is_accepted(*key));
    }
}

/// A future that completes when a connection must end. It may be polled again after it has completed, and
/// polling takes no lock.
#[derive(Debug, Default)]
pub(crate) enum Revocation {
    #[default]
    Never,
    /// The connection is revoked when the sender is dropped.
    Pending(oneshot::Receiver<()>),
    Revoked,
}

impl Future for Revocation {
    type Output = Revoked;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Revoked> {
        match &mut *self {
            Self::Never => return Poll::Pending,
            Self::Pending(receiver) => {
                let _ = ready!(Pin::new(receiver).poll(cx));
                *self = Self::Revoked;
            }
            Self::Revoked => {}
        }
        Poll::Ready(Revoked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_connections_do_not_accumulate() {
        let mut connections = Connections::default();
        let _open: Vec<_> = (0..10).map(|_| connections.register(None)).collect();
        for _ in 0..10_000 {
            drop(connections.register(None));
        }
        assert!((10..=40).contains(&connections.0.len()), "{} entries", connections.0.len());
    }
}
