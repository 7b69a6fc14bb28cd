//! Makes one call, and records its outcome in the ledger.

use std::fmt::Debug;
use std::task::{Context, Waker};
use std::time::Duration;

use actix_memberlist::{AskError, Cause, NodeId, NotSent, Peer, PeerMessage, Remote, SendError, Sent};
use actix_memberlist_services::Service;
use bytes::Bytes;
use futures_util::FutureExt;
use memberlist_tests::campaign::{Part, spawn};

use super::checks::Check;
use super::ledger::{Outcome, SharedLedger};
use super::messages::numbered;

/// A destination that reports delivery results.
pub enum Target<M> {
    Peer(Peer),
    Service(Service<M>),
    Address(NodeId, Remote<M>),
}

impl<M: PeerMessage> Target<M> {
    pub fn node(&self) -> &NodeId {
        match self {
            Self::Peer(peer) => peer.id(),
            Self::Service(service) => service.entry().node(),
            Self::Address(node, _) => node,
        }
    }
}

/// A message that is in the ledger, and has no outcome yet.
pub struct Call {
    pub number: usize,
    pub ledger: SharedLedger,
}

impl Call {
    pub fn payload(&self) -> Bytes {
        numbered(self.number, self.ledger.borrow().entries[self.number].size)
    }

    pub fn send<M: PeerMessage>(self, target: &Target<M>, message: &M) {
        self.follow(match target {
            Target::Peer(peer) => peer.send(message),
            Target::Service(service) => service.send(message),
            Target::Address(_, remote) => remote.send(message),
        });
    }

    pub async fn send_wait<M: PeerMessage>(self, target: &Target<M>, message: &M) {
        let sent = match target {
            Target::Peer(peer) => peer.send_wait(message).await,
            Target::Service(service) => service.send_wait(message).await,
            Target::Address(_, remote) => remote.send_wait(message).await,
        };
        match sent {
            Err(error @ SendError::Full) => self.unexpected(Check::Outcome, &error),
            sent => self.follow(sent),
        }
    }

    pub fn ask<M: PeerMessage<Result = Bytes>>(self, target: Target<M>, message: M, timeout: Duration) {
        let mut response = Box::pin(async move {
            self.queued();
            self.answered(match target {
                Target::Peer(peer) => peer.ask(&message, timeout).await,
                Target::Service(service) => service.ask(&message, timeout).await,
                Target::Address(_, remote) => remote.ask(&message, timeout).await,
            });
        });

        // The first poll queues the request. Poll here to preserve the order of sending.
        if response.poll_unpin(&mut Context::from_waker(Waker::noop())).is_pending() {
            spawn(response);
        }
    }

    pub async fn ask_wait<M: PeerMessage<Result = Bytes>>(
        self,
        target: Target<M>,
        message: M,
        timeout: Duration,
    ) {
        let queued = match target {
            Target::Peer(peer) => peer.ask_wait(&message, timeout).await.map(FutureExt::boxed_local),
            Target::Service(service) => service.ask_wait(&message, timeout).await.map(FutureExt::boxed_local),
            Target::Address(..) => unreachable!("an address has no `ask_wait`"),
        };
        match queued {
            Ok(response) => {
                self.queued();
                spawn(async move { self.answered(response.await) });
            }
            Err(error) => self.failed(AskError::Send(error)),
        }
    }

    /// Records the outcome of a one-way message once it is known.
    pub fn follow(self, sent: Result<Sent, SendError>) {
        let sent = match sent {
            Ok(sent) => sent,
            Err(error) => return self.failed(AskError::Send(error)),
        };
        self.queued();
        spawn(async move {
            match sent.await {
                Ok(()) => self.end(Outcome::Done),
                Err(error) => self.failed(AskError::NotSent(error)),
            }
        });
    }

    pub fn queued(&self) {
        self.ledger.borrow_mut().queued(self.number);
    }

    pub fn answered(self, response: Result<Bytes, AskError>) {
        let size = self.ledger.borrow().entries[self.number].response_size;
        match response.map(|bytes| Part::Response.check(self.number, size, &bytes)) {
            Ok(Ok(())) => self.end(Outcome::Done),
            Ok(Err(difference)) => self.unexpected(Check::Contents, &difference),
            Err(error) => self.failed(error),
        }
    }

    pub fn end(self, outcome: Outcome) {
        self.ledger.borrow_mut().ended(self.number, outcome);
    }

    fn failed(self, error: AskError) {
        use SendError::{Full, Gone, Leaving, Stopped, UnknownNode};

        match error {
            AskError::Send(Full | Gone | Leaving | Stopped | UnknownNode) => self.end(Outcome::Rejected),
            AskError::NotSent(NotSent::Never(Cause::Undecodable)) | AskError::Reply(_) => {
                self.unexpected(Check::Contents, &error);
            }
            AskError::NotSent(NotSent::Never(cause)) => self.end(Outcome::Never(cause)),
            AskError::NotSent(NotSent::Unknown(cause)) => self.end(Outcome::Unknown(cause)),
            AskError::Timeout | AskError::HandlerGone => self.end(Outcome::Unanswered),
            error => self.unexpected(Check::Outcome, &error),
        }
    }

    fn unexpected(self, check: Check, result: &dyn Debug) {
        let ledger = &mut *self.ledger.borrow_mut();
        ledger.ended(self.number, Outcome::Unanswered);
        let entry = &ledger.entries[self.number];
        ledger.findings.fail(check, || format!("unexpected result {result:?}: {entry:?}"));
    }
}
