//! Registers the message handlers of the crates `services`, `raft` and `admin`.

use actix::Recipient;

use crate::cluster::Cluster;
use crate::cluster::registration::{DEFAULT_HANDLER, Registration};
use crate::messaging::handlers::Batch;
use crate::messaging::subscription::Subscription;
use crate::public_types::Stopped;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request, check_numbered};
use crate::public_types::upload::Upload;

/// Registers handlers that keep working while the node leaves, and for which a leave does not wait. Their message
/// types never wait for each other. In all other respects, the methods equal those of [`Cluster`].
#[derive(Clone, Copy, Debug)]
pub struct LibraryHandlers<'a>(pub &'a Cluster);

impl LibraryHandlers<'_> {
    /// See [`Cluster::serve`].
    pub fn serve<M: PeerMessage>(self, to: Recipient<M>) -> Result<Subscription, Stopped> {
        self.register(Registration::messages(DEFAULT_HANDLER, None, to))
    }

    /// See [`Cluster::serve_from`].
    pub fn serve_from<M: PeerMessage>(self, to: Recipient<FromPeer<M>>) -> Result<Subscription, Stopped> {
        self.register(Registration::messages_from(DEFAULT_HANDLER, to))
    }

    /// See [`Cluster::serve_at`].
    pub fn serve_at<M: PeerMessage>(self, number: u64, to: Recipient<M>) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::messages(number, None, to))
    }

    /// See [`Cluster::serve_requests_at`].
    pub fn serve_requests_at<M: PeerMessage>(
        self,
        number: u64,
        to: Recipient<Request<M>>,
    ) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::requests(number, to))
    }

    /// Like [`serve_requests_at`](Self::serve_requests_at), but with one mailbox entry for many requests.
    pub fn serve_batches_at<M: PeerMessage>(
        self,
        number: u64,
        to: Recipient<Batch<Request<M>>>,
    ) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::request_batches(number, to))
    }

    /// See [`Cluster::serve_upload_at`].
    pub fn serve_upload_at<M: PeerMessage>(
        self,
        number: u64,
        to: Recipient<Upload<M>>,
    ) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::uploads(number, to))
    }

    fn register(self, registration: Registration) -> Result<Subscription, Stopped> {
        let Self(cluster) = self;
        cluster.node().register(registration.of_library())
    }
}
