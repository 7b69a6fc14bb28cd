//! The node state that the actors share with the cluster handle and with application threads.

use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::accusation::AccusationHistory;
use memberlist_protocol::membership::{Evidence, Member, Name};
use memberlist_protocol::wire::shared_state;

use crate::context::actor_messages::{Addressed, Mailboxes};
use crate::context::datagrams::{Target, UserDatagrams};
use crate::metrics::DropReason;
use crate::public_types::SendError;
use crate::runtime::{Core, InboxRefusal, LogLine, log};
use crate::security::Credentials;

/// The state of one node that any thread may use.
pub(crate) struct NodeShared {
    pub(crate) core: Arc<Core>,
    pub(crate) mailboxes: Mailboxes,
    /// User messages queued for sending as datagrams.
    pub(crate) datagrams: UserDatagrams,
    /// The node's encryption keys, cluster labels and encryption mode.
    pub(crate) credentials: Credentials,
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
    /// Whether the application has declared that the network has no UDP.
    pub(crate) is_tcp_only: bool,
    /// The faults that a test injects into this node's network.
    #[cfg(feature = "testing")]
    pub(crate) faults: Option<crate::network::faulty::Faults>,
}

impl NodeShared {
    pub(crate) fn new(core: Core, credentials: Credentials, is_tcp_only: bool) -> Self {
        Self {
            mailboxes: Mailboxes::new(&core.config),
            datagrams: UserDatagrams::new(core.view().local().name()),
            credentials,
            history: Mutex::default(),
            probation: Mutex::default(),
            ping_payload: Mutex::default(),
            max_broadcast: 0.into(),
            all_have_version_4: Mutex::default(),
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
            self.core.counters.drop(DropReason::InboxControl);
            let item = kind_of::<T>();
            log!(self.core, LogLine::InboxFull, warn, inbox = item, "actor inbox is full; dropped a command");
        }
    }

    /// Queues an update in the inbox of the actor that handles it. If the inbox is full, the oldest updates
    /// are dropped, and the drop is counted and logged.
    pub(crate) fn push_update<T: Addressed>(&self, item: T) {
        if T::inbox(&self.mailboxes).push_update(item) {
            self.core.counters.drop(DropReason::InboxNews);
            let item = kind_of::<T>();
            log!(
                self.core,
                LogLine::InboxFull,
                warn,
                inbox = item,
                "actor inbox is full; dropped the oldest updates"
            );
        }
    }

    /// Returns the maximum size of a message that is sent in a single datagram, in bytes. Not every network
    /// path can carry a datagram of this size.
    pub(crate) fn longest_datagram(&self) -> usize {
        self.max_broadcast.load(Relaxed) + self.core.config.udp_buffer_size - self.core.config.packet_size()
    }

    /// Sends untyped bytes in a datagram.
    pub(crate) fn cast(&self, to: &Target, bytes: &[u8]) -> Result<(), SendError> {
        self.datagrams.push_bytes(to, bytes, self.max_broadcast.load(Relaxed), self.longest_datagram())
    }

    /// Checks that the cluster's wire protocol can carry a message of this `kind`. A message is typed if
    /// `kind` is not empty. Returns an error if the message is typed but the protocol supports only untyped
    /// messages.
    pub(crate) fn check_kind(&self, kind: &'static str) -> Result<(), SendError> {
        let known = kind.is_empty() || self.core.config.wire.has_typed_messages();
        if known { Ok(()) } else { Err(SendError::Untyped(kind)) }
    }

    /// Returns whether both this node and `member` support version 4 of the wire protocol.
    pub(crate) fn both_have_version_4(&self, member: &Member) -> bool {
        [member, self.core.view.borrow().local()]
            .iter()
            .all(|node| self.core.config.wire.has_version_4(node.versions))
    }

    /// Returns whether both this node and `member` support version 5 of the wire protocol.
    pub(crate) fn both_have_version_5(&self, member: &Member) -> bool {
        [member, self.core.view.borrow().local()]
            .iter()
            .all(|node| self.core.config.wire.has_version_5(node.versions))
    }

    /// Returns whether this node and all live members support version 4 of the wire protocol. The result is
    /// cached, because it is needed for every broadcast.
    pub(crate) fn all_have_version_4(&self) -> bool {
        let view = self.core.view();
        let mut cached = lock(&self.all_have_version_4);
        cached.take_if(|(rev, _)| *rev != view.rev());
        let has_it = |member: &Arc<Member>| self.core.config.wire.has_version_4(member.versions);
        cached.get_or_insert_with(|| (view.rev(), has_it(view.local()) && view.alive().all(has_it))).1
    }

    /// Returns the maximum size of a user message, in bytes. HashiCorp's memberlist silently drops messages
    /// that exceed its size limit. So if the cluster uses HashiCorp's wire protocol, the result is capped at
    /// that limit.
    pub(crate) fn max_message(&self) -> usize {
        let has_keys = self.credentials.keyring.is_some();
        // Allow for encryption even while it is off, because it may be enabled before the message is sent.
        let max = self.core.config.wire.max_message(self.core.config.hashicorp_protocol, has_keys);
        self.core.config.max_message_size.min(max)
    }

    /// Returns the size limit for all shared states together, in bytes.
    pub(crate) fn max_shares(&self) -> usize {
        let state = self.core.config.max_state_size.min(self.core.config.wire.max_state());
        self.core.config.max_shared_state.min(state / 2)
    }

    /// Returns the maximum size of the shared state stored under `key`, in bytes. The result assumes that the
    /// application shares no other state.
    pub(crate) fn max_share(&self, key: &str) -> usize {
        self.max_shares().saturating_sub(shared_state::OVERHEAD + key.len())
    }

    /// Marks the node as stopped, and closes the inboxes and the queue of datagrams.
    pub(crate) fn close(&self) {
        // A task that `closing` wakes must find the node stopped.
        self.core.stopped.store(true, Release);
        self.core.closing.replace(true);
        self.mailboxes.close();
        self.datagrams.close();
    }
}

/// Returns the name of an inbox's message type, for the log.
fn kind_of<T>() -> &'static str {
    let name = std::any::type_name::<T>();
    name.rsplit("::").next().unwrap_or(name)
}
