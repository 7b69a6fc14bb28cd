//! The state that the five membership actors share: Transport, NodeState, FailureDetector, BroadcastQueue and
//! Delegates. Each of them reaches this state through its field `node`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use memberlist_protocol::detector::probe::Detector;
use memberlist_protocol::gossip::relay::Relays;

use crate::context::queued_broadcast::QueuedBroadcast;
use crate::context::{NodeLocal, NodeShared};
use crate::joining::JoiningContext;
use crate::messaging::broadcasts::SeenBroadcasts;
use crate::messaging::context::MessagingContext;
use crate::messaging::local::MessagingLocal;
use crate::runtime::Core;

/// The contexts that the five actors use, and the state that they share with each other. The actors need that state
/// for every packet, so they do not ask each other for it. It survives their restarts.
pub(crate) struct MembershipContext {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    pub(crate) local: Rc<NodeLocal>,
    pub(crate) joining: Arc<JoiningContext>,
    pub(crate) messaging: Arc<MessagingContext>,
    pub(crate) local_messaging: Rc<MessagingLocal>,
    /// The probe state machine of FailureDetector. Transport reports incoming pings to it and checks whether an ack is
    /// expected. BroadcastQueue reads round-trip times.
    pub(crate) detector: RefCell<Detector>,
    /// The broadcasts that BroadcastQueue relays or has missed. Transport reports their acks.
    pub(crate) relays: RefCell<Relays<QueuedBroadcast>>,
    /// The IDs of the received broadcasts, by which duplicates are recognized.
    pub(crate) seen_broadcasts: SeenBroadcasts,
    /// The number of shared states that Delegates has registered. Without any, a push/pull does not ask Delegates for
    /// them, and a leave needs no final push/pull.
    pub(crate) shared_state_count: Arc<AtomicUsize>,
    /// Whether the application controls the admission of joining nodes.
    pub(crate) has_admission_control: bool,
    /// Whether NodeState has learned of this node's own death, which FailureDetector has yet to publish.
    pub(crate) was_declared_dead: Cell<bool>,
}
