//! The node state that the actors share with the cluster handle and with application threads.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::accusation::AccusationHistory;
use memberlist_protocol::membership::member::check_addr;
use memberlist_protocol::membership::{Evidence, NodeId, canonical, check_name};
use memberlist_protocol::wire::shared_state;
use tokio::sync::oneshot;

use crate::context::actor_messages::{Addressed, AfterPing, Mailboxes, ToDetector};
use crate::context::datagrams::{Target, UserDatagrams};
use crate::context::probation::ProbationNotice;
use crate::metrics::DropReason;
use crate::public_types::message_type::MessageType;
use crate::public_types::{AskError, Cause, NotSent, SendError};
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
    /// The most recent report from a peer that this node is on probation.
    pub(super) probation: Mutex<Option<ProbationNotice>>,
    /// The application-defined payload that this node includes when it acknowledges a ping.
    ping_payload: Mutex<Bytes>,
    /// Maximum size of an encoded message that fits into a gossip packet, in bytes.
    pub(crate) max_broadcast: AtomicUsize,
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
            max_broadcast: AtomicUsize::new(0),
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
    /// blocks that peer. `remote` is the stream's remote address, and `advertised` is the peer's own address.
    #[cfg(feature = "testing")]
    pub(crate) async fn pass_injected_faults(&self, remote: SocketAddr, advertised: SocketAddr) {
        if let Some(faults) = &self.faults {
            faults.register_peer(remote, advertised).await;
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
        let latest = history.of(name).and_then(|record| record.accusations.last());
        latest.is_some_and(|(accusation, _)| accusation.evidence == Evidence::ForceLeave)
    }

    pub(crate) fn ping_payload(&self) -> MutexGuard<'_, Bytes> {
        lock(&self.ping_payload)
    }

    /// Queues a command in the inbox of the actor that handles it. If the inbox is full, the command is
    /// dropped, and the drop is counted and logged.
    pub(crate) fn command<T: Addressed>(&self, command: T) {
        let queued = T::inbox(&self.mailboxes).command(command);
        if queued == Err(InboxRefusal::Busy) {
            self.core.counters.count_drop(DropReason::InboxControl);
            let inbox = short_type_name::<T>();
            log!(self.core, LogLine::InboxFull, warn, inbox, "actor inbox is full; dropped a command");
        }
    }

    /// Queues an update in the inbox of the actor that handles it. If the inbox is full, the oldest updates
    /// are dropped, and the drop is counted and logged.
    pub(crate) fn push_update<T: Addressed>(&self, update: T) {
        let has_overflowed = T::inbox(&self.mailboxes).push_update(update);
        if has_overflowed {
            self.core.counters.count_drop(DropReason::InboxNews);
            let inbox = short_type_name::<T>();
            log!(
                self.core,
                LogLine::InboxFull,
                warn,
                inbox,
                "actor inbox is full; dropped the oldest updates"
            );
        }
    }

    /// Asks FailureDetector to ping the node `name` at `addr`. Returns the round-trip time.
    pub(crate) async fn ping(&self, name: &str, addr: SocketAddr) -> Result<Duration, AskError> {
        let addr = canonical(addr);
        check_name(name).map_err(AskError::Target)?;
        // The check refuses a loopback target unless the local address is loopback too. A ping may always go there.
        let assumed_local_addr = addr;
        check_addr(addr, assumed_local_addr).map_err(AskError::Target)?;
        if !self.core.config.allows(addr.ip()) {
            return Err(AskError::Send(SendError::NotAllowed(addr)));
        }

        let (responder, response) = oneshot::channel();
        let id = NodeId::new(name, NodeId::ANY_RUN);
        let request = ToDetector::Ping {
            target: Box::new((id, addr)),
            after_ping: Box::new(AfterPing::Report(responder)),
        };
        self.mailboxes.detector.command(request).map_err(|refusal| AskError::Send(refusal.into()))?;
        response.await.map_err(|_| self.lost_response())?
    }

    /// Asks FailureDetector for the probe statistics of all members.
    pub(crate) async fn probe_stats(&self) -> Result<BTreeMap<NodeId, ProbeStats>, AskError> {
        let (responder, response) = oneshot::channel();
        let request = ToDetector::Stats { responder };
        self.mailboxes.detector.command(request).map_err(|refusal| AskError::Send(refusal.into()))?;
        response.await.map_err(|_| self.lost_response())
    }

    /// Returns the error to report when an internal actor stopped or panicked before responding.
    fn lost_response(&self) -> AskError {
        let cause = if self.core.is_stopped() { Cause::Stopped } else { Cause::Lost };
        AskError::NotSent(NotSent::Unknown(cause))
    }

    /// Returns the maximum size of a message that is sent in a single datagram, in bytes. Not every network
    /// path can carry a datagram of this size.
    pub(crate) fn longest_datagram(&self) -> usize {
        let config = &self.core.config;
        // `max_broadcast` is the room in a usual packet. The largest packet adds the difference of their sizes.
        self.max_broadcast.load(Relaxed) + config.udp_buffer_size - config.packet_size()
    }

    /// Sends untyped bytes in a datagram.
    pub(crate) fn cast(&self, to: &Target, bytes: &[u8]) -> Result<(), SendError> {
        let usual_size = self.max_broadcast.load(Relaxed);
        self.datagrams.push_bytes(to, bytes, usual_size, self.longest_datagram())
    }

    /// Checks that the cluster's wire protocol can carry a message of this `kind`. A message is typed if
    /// `kind` is not empty. Returns an error if the message is typed but the protocol supports only untyped
    /// messages.
    pub(crate) fn check_kind(&self, kind: &'static str) -> Result<(), SendError> {
        let is_supported = kind.is_empty() || self.core.config.wire.has_typed_messages();
        if is_supported { Ok(()) } else { Err(SendError::Untyped(kind)) }
    }

    /// Returns the KIND under which a cast or a broadcast travels, which is tagged with the fingerprint of its type.
    /// `peer` is the only recipient, if there is just one.
    pub(crate) fn wire_kind<'a>(
        &self,
        message_type: &'a MessageType,
        peer: Option<&NodeId>,
    ) -> Result<&'a str, SendError> {
        self.check_kind(message_type.kind())?;
        let [current, baseline] =
            [false, true].map(|is_baseline| &*message_type.form(is_baseline).tagged_kind);
        // 0.1.7 would have to ask for the description of any other fingerprint, which fails if this node is leaving.
        Ok(if current != baseline && self.core.runs_baseline(peer) { baseline } else { current })
    }

    /// Returns the maximum size of a user message, in bytes. HashiCorp's memberlist silently drops messages
    /// that exceed its size limit. So if the cluster uses HashiCorp's wire protocol, the result is capped at
    /// that limit.
    pub(crate) fn max_message(&self) -> usize {
        let config = &self.core.config;
        // Allow for encryption even while it is off, because it may be enabled before the message is sent.
        let may_encrypt = self.credentials.keyring.is_some();
        let wire_limit = config.wire.max_message(config.hashicorp_protocol, may_encrypt);
        config.max_message_size.min(wire_limit)
    }

    /// Returns the size limit for all of the application's shared states together, in bytes. They may fill at
    /// most half of the state that a push/pull carries.
    pub(crate) fn max_shares(&self) -> usize {
        let config = &self.core.config;
        let max_state_size = config.max_state_size.min(config.wire.max_state());
        config.max_shared_state.min(max_state_size / 2)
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

/// Returns the name of a type without its module path.
fn short_type_name<T>() -> &'static str {
    let path = std::any::type_name::<T>();
    path.rsplit("::").next().unwrap_or(path)
}
