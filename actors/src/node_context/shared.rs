//! The node state that the actors share with the cluster handle and with application threads.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::accusation::AccusationHistory;
use memberlist_protocol::membership::{Evidence, Member, Name, NodeId};
use memberlist_protocol::wire::shared_state;

use crate::actor_messages::{Addressed, Mailboxes, ToTransport};
use crate::metrics::DropReason;
use crate::public_types::SendError;
use crate::runtime::{Core, InboxRefusal, LogLine, log};
use crate::security::Credentials;
use crate::send_queues::datagrams::{Target, UserDatagrams};
use crate::send_queues::link::{Link, Links};
use crate::supervisor::Heartbeat;

/// The state of one node that any thread may use.
pub(crate) struct NodeShared {
    pub(crate) core: Arc<Core>,
    pub(crate) mailboxes: Mailboxes,
    /// User messages queued for sending as datagrams.
    pub(crate) datagrams: UserDatagrams,
    /// The links to peers, which carry user messages over streams.
    pub(crate) links: Links,
    /// Counts this node's own broadcasts that are queued for gossip. Each of them holds a clone of this
    /// `Arc`.
    pub(crate) broadcasts: Arc<()>,
    /// The node's encryption keys, cluster labels and encryption mode.
    pub(crate) credentials: Credentials,
    /// Dead members that are known to peers but missing from this node's membership table. The list is
    /// refreshed whenever this node asks its peers for their dead members.
    pub(crate) unmet: Mutex<Vec<Arc<Member>>>,
    /// The members that this node knew before its restart. Read the list with
    /// [`absent::missing`](crate::joining::absent::missing), which removes those that have been seen since.
    pub(crate) missing: Mutex<Vec<Arc<Member>>>,
    /// Recent suspicions and deaths of members, with their outcomes.
    history: Mutex<AccusationHistory>,
    /// The peer that most recently reported that this node is on probation, and the time of that report.
    pub(super) probation: Mutex<Option<(Name, Instant)>>,
    /// The application-defined payload that this node includes when it acknowledges a ping.
    ping_payload: Mutex<Bytes>,
    pub(crate) max_broadcast: AtomicUsize,
    /// The cached result of [`all_have_version_4`](Self::all_have_version_4), with the revision of the
    /// membership view for which it was computed.
    all_have_version_4: Mutex<Option<(u64, bool)>>,
    /// Measures the stalls of the node's thread. It is not set in virtual time.
    pub(crate) heartbeat: AssertUnwindSafe<OnceLock<Arc<Heartbeat>>>,
    /// Whether the application controls the admission of joining nodes.
    pub(crate) gated: bool,
    /// Whether the application has declared that the network has no UDP.
    pub(crate) is_tcp_only: bool,
    /// The faults that a test injects into this node's network.
    #[cfg(feature = "testing")]
    pub(crate) faults: Option<crate::network::faulty::Faults>,
}

deref_to!(NodeShared.core: Core);

impl NodeShared {
    pub(crate) fn new(core: Core, credentials: Credentials, gated: bool, is_tcp_only: bool) -> Self {
        Self {
            mailboxes: Mailboxes::new(&core.config),
            datagrams: UserDatagrams::new(core.view().local().name()),
            links: Links::new(core.config.total_queue_bytes),
            broadcasts: Arc::default(),
            credentials,
            unmet: Mutex::default(),
            missing: Mutex::default(),
            history: Mutex::default(),
            probation: Mutex::default(),
            ping_payload: Mutex::default(),
            max_broadcast: 0.into(),
            all_have_version_4: Mutex::default(),
            heartbeat: AssertUnwindSafe::default(),
            gated,
            is_tcp_only,
            #[cfg(feature = "testing")]
            faults: None,
            core: Arc::new(core),
        }
    }

    #[cfg(feature = "testing")]
    pub(crate) fn with_faults(self, faults: Option<crate::network::faulty::Faults>) -> Self {
        Self { faults, ..self }
    }

    /// Tells the test fault injector which peer a stream belongs to. Then waits until no injected fault
    /// blocks that peer. `seen` is the stream's remote address, and `addr` is the peer's advertised address.
    #[cfg(feature = "testing")]
    pub(crate) async fn pass_injected_faults(&self, seen: SocketAddr, addr: SocketAddr) {
        if let Some(faults) = &self.faults {
            faults.met(seen, addr).await;
        }
    }

    #[cfg(not(feature = "testing"))]
    pub(crate) async fn pass_injected_faults(&self, _: SocketAddr, _: SocketAddr) {}

    pub(crate) fn history(&self) -> MutexGuard<'_, AccusationHistory> {
        lock(&self.history)
    }

    /// Returns whether an operator has forced the named member to leave, and the member has not returned
    /// since.
    pub(crate) fn is_declared_gone(&self, name: &str) -> bool {
        let history = self.history();
        let last = history.of(name).and_then(|why| why.accusations.last());
        last.is_some_and(|(last, _)| last.evidence == Evidence::ForceLeave)
    }

    pub(crate) fn ping_payload(&self) -> MutexGuard<'_, Bytes> {
        lock(&self.ping_payload)
    }

    /// Queues a command in the inbox of the actor that handles it. If the inbox is full, the command is
    /// dropped, and the drop is counted and logged.
    pub(crate) fn command<T: Addressed>(&self, item: T) {
        if T::inbox(&self.mailboxes).command(item) == Err(InboxRefusal::Busy) {
            self.counters.drop(DropReason::InboxControl);
            let item = kind_of::<T>();
            log!(self, LogLine::InboxFull, warn, inbox = item, "actor inbox is full; dropped a command");
        }
    }

    /// Queues an update in the inbox of the actor that handles it. If the inbox is full, the oldest updates
    /// are dropped, and the drop is counted and logged.
    pub(crate) fn push_update<T: Addressed>(&self, item: T) {
        if T::inbox(&self.mailboxes).push_update(item) {
            self.counters.drop(DropReason::InboxNews);
            let item = kind_of::<T>();
            log!(
                self,
                LogLine::InboxFull,
                warn,
                inbox = item,
                "actor inbox is full; dropped the oldest updates"
            );
        }
    }

    /// Returns the link to a peer. If the link is new, starts its PeerLink.
    ///
    /// # Errors
    /// Returns [`SendError`] if the peer is gone, or if this node is leaving or has stopped.
    #[inline]
    pub(crate) fn link_to(&self, peer: &NodeId) -> Result<Arc<Link>, SendError> {
        let (link, is_new) = self.links.to(self, peer)?;
        if is_new {
            let start = ToTransport::Link { peer: peer.clone() };
            self.mailboxes.transport.push_unbounded(start).map_err(|_| SendError::Stopped)?;
        }
        Ok(link)
    }

    /// Returns the maximum size of a message that is sent in a single datagram, in bytes. Not every network
    /// path can carry a datagram of this size.
    pub(crate) fn longest_datagram(&self) -> usize {
        self.max_broadcast.load(Relaxed) + self.config.udp_buffer_size - self.config.packet_size()
    }

    /// Sends untyped bytes in a datagram.
    pub(crate) fn cast(&self, to: &Target, bytes: &[u8]) -> Result<(), SendError> {
        self.datagrams.push_bytes(to, bytes, self.max_broadcast.load(Relaxed), self.longest_datagram())
    }

    /// Checks that the cluster's wire protocol can carry a message of this `kind`. A message is typed if
    /// `kind` is not empty. Returns an error if the message is typed but the protocol supports only untyped
    /// messages.
    pub(crate) fn check_kind(&self, kind: &'static str) -> Result<(), SendError> {
        let known = kind.is_empty() || self.config.wire.has_typed_messages();
        if known { Ok(()) } else { Err(SendError::Untyped(kind)) }
    }

    /// Returns whether both this node and `member` support version 4 of the wire protocol.
    pub(crate) fn both_have_version_4(&self, member: &Member) -> bool {
        [member, self.view.borrow().local()].iter().all(|node| self.config.wire.has_version_4(node.versions))
    }

    /// Returns whether both this node and `member` support version 5 of the wire protocol.
    pub(crate) fn both_have_version_5(&self, member: &Member) -> bool {
        [member, self.view.borrow().local()].iter().all(|node| self.config.wire.has_version_5(node.versions))
    }

    /// Returns whether this node and all live members support version 4 of the wire protocol. The result is
    /// cached, because it is needed for every broadcast.
    pub(crate) fn all_have_version_4(&self) -> bool {
        let view = self.view();
        let mut cached = lock(&self.all_have_version_4);
        cached.take_if(|(rev, _)| *rev != view.rev());
        let has_it = |member: &Arc<Member>| self.config.wire.has_version_4(member.versions);
        cached.get_or_insert_with(|| (view.rev(), has_it(view.local()) && view.alive().all(has_it))).1
    }

    /// Returns the maximum size of a user message, in bytes. HashiCorp's memberlist silently drops messages
    /// that exceed its size limit. So if the cluster uses HashiCorp's wire protocol, the result is capped at
    /// that limit.
    pub(crate) fn max_message(&self) -> usize {
        let has_keys = self.credentials.keyring.is_some();
        // Allow for encryption even while it is off, because it may be enabled before the message is sent.
        let max = self.config.wire.max_message(self.config.hashicorp_protocol, has_keys);
        self.config.max_message_size.min(max)
    }

    /// Returns the size limit for all shared states together, in bytes.
    pub(crate) fn max_shares(&self) -> usize {
        let state = self.config.max_state_size.min(self.config.wire.max_state());
        self.config.max_shared_state.min(state / 2)
    }

    /// Returns the maximum size of the shared state stored under `key`, in bytes. The result assumes that the
    /// application shares no other state.
    pub(crate) fn max_share(&self, key: &str) -> usize {
        self.max_shares().saturating_sub(shared_state::OVERHEAD + key.len())
    }

    /// Closes all queues between the actors and their callers. Waiting callers get errors.
    pub(crate) fn close(&self) {
        // A task that `closing` wakes must find the node stopped.
        self.stopped.store(true, Release);
        self.closing.replace(true);
        self.mailboxes.close();
        self.datagrams.close();
        self.links.close(self);
    }
}

/// Returns the name of an inbox's message type, for the log.
fn kind_of<T>() -> &'static str {
    let name = std::any::type_name::<T>();
    name.rsplit("::").next().unwrap_or(name)
}
