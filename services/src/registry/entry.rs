//! Registry entries and name patterns.
//!
//! An entry states that an actor on some node handles one message type under a name. The type is identified by its
//! KIND, a string that is the same on all nodes. The library also uses entries with reserved KINDs to announce
//! facts about a node.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};

/// The maximum length of a name, label or KIND, in bytes.
pub const MAX_NAME: usize = 255;

/// The memory that is counted for each entry in addition to its strings, in bytes.
const ENTRY_OVERHEAD: usize = 256;

/// The KIND of the registry entry that marks a node as a standby, that is, as waiting to claim a name.
pub(crate) const STANDBY: &str = "services.waits/1";

/// The KIND of the registry entry for a host of keyed actors. The entry's label holds the host's placement
/// mode. A node's store of kept states has an entry of the same KIND, with another label.
pub(crate) const HOST: &str = "services.host/1";

/// The KIND of the offer of a host of keyed actors. The entry's label holds two values: the host's registration number,
/// and its lease duration in milliseconds.
pub(crate) const OFFER: &str = "services.offer/1";

/// The KIND of the claim of `while_claimed` and of a scheduled job.
pub(crate) const SINGLETON: &str = "services.job/1";

/// The name and KIND of the entry that marks a replica that should get no keys, singletons or jobs. Its label
/// is the reason.
pub(crate) const INELIGIBLE: &str = "services.ineligible/1";

/// The name and KIND of the entry that marks a node that retains messages for some topic.
pub(crate) const RETAINS: &str = "services.retains/1";

/// The KINDs of the entries that the library needs for itself.
pub(super) const LIBRARY_KINDS: [&str; 6] = [STANDBY, HOST, OFFER, SINGLETON, INELIGIBLE, RETAINS];

/// The type of a registry entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// An actor that handles messages. Several actors may share a name.
    Actor,
    /// An actor that claims exclusive use of its name. The claim with the lowest priority number wins; see
    /// [`claims`](crate::registry::claims).
    Claim(u64),
    /// A topic hub, which receives each published message once for all subscribers on its node. Standbys
    /// ([`STANDBY`]) and hosts of keyed actors also use this role.
    Hub,
    /// A subscriber of a topic.
    Subscriber,
}

/// The part of a registry entry that is replicated to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) name: Arc<str>,
    pub(crate) kind: Arc<str>,
    pub(crate) label: Option<Arc<str>>,
    pub(crate) role: Role,
}

impl Record {
    /// Returns the entry's approximate memory usage in bytes, which counts against the registry's size limit.
    pub(crate) fn cost(&self) -> usize {
        ENTRY_OVERHEAD + self.text_len()
    }

    /// Returns the total length of the name, KIND and label, in bytes.
    pub(crate) fn text_len(&self) -> usize {
        self.name.len() + self.kind.len() + self.label.as_ref().map_or(0, |label| label.len())
    }

    pub(crate) fn is_claim(&self) -> bool {
        matches!(self.role, Role::Claim(_))
    }

    /// Returns whether the name, KIND and label are valid. Entries received from peers are validated too.
    pub(crate) fn is_valid(&self) -> bool {
        let label = self.label.as_deref().unwrap_or("");
        check_name(&self.name).is_ok() && label.len() <= MAX_NAME && self.kind.len() <= MAX_NAME
    }
}

/// A registry entry, which describes a registered actor.
///
/// An entry is bound to one actor on one node instance, and ends when either of them stops.
pub struct Entry {
    pub(crate) record: Record,
    pub(crate) node: NodeId,
    /// The registration number, which is unique on the entry's node. Messages to the actor are addressed with
    /// this number.
    pub(crate) number: u64,
    /// The reason why the entry ended. Unset while the entry is live.
    pub(crate) ended: OnceLock<Ended>,
    /// The number of requests in flight from this node to the actor.
    pub(crate) in_flight: AtomicU32,
    /// The number of round-robin lookups of this name and KIND. Only the first of their entries counts them.
    pub(crate) lookups: AtomicU32,
    /// Whether the entry's node is unreachable. All entries of a node share this flag.
    pub(crate) unreachable: Arc<AtomicBool>,
}

impl Entry {
    pub(crate) fn new(node: NodeId, number: u64, record: Record) -> Self {
        Self {
            record,
            node,
            number,
            ended: OnceLock::new(),
            in_flight: AtomicU32::new(0),
            lookups: AtomicU32::new(0),
            unreachable: Arc::default(),
        }
    }

    /// Creates a new entry for the same actor. This is needed when the node gets a new instance ID, or after
    /// this entry has ended.
    pub(crate) fn renewed(&self, node: &NodeId) -> Self {
        let unreachable = self.unreachable.clone();
        Self { unreachable, ..Self::new(node.clone(), self.number, self.record.clone()) }
    }

    /// Returns the key by which the entries of a name are sorted. Subscribers come last, because a topic may have
    /// 100,000 of them and lookups do not need them.
    pub(crate) fn position(&self) -> (bool, &NodeId, u64) {
        (self.is_subscriber(), &self.node, self.number)
    }

    pub(crate) fn is_actor(&self) -> bool {
        matches!(self.record.role, Role::Actor | Role::Claim(_))
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        self.record.role == Role::Subscriber
    }

    /// Returns the name under which the actor is registered, or the topic of a subscriber.
    pub fn name(&self) -> &str {
        &self.record.name
    }

    /// Returns the [`KIND`](actix_memberlist::PeerMessage::KIND) of the messages that the actor handles.
    pub fn kind(&self) -> &str {
        &self.record.kind
    }

    /// Returns the actor's label if it is a topic subscriber, or an empty string otherwise.
    pub fn label(&self) -> &str {
        self.record.label.as_deref().unwrap_or("")
    }

    /// Returns the registration number, which is unique on the actor's node and distinguishes actors with the
    /// same name.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the node on which the actor runs.
    pub fn node(&self) -> &NodeId {
        &self.node
    }

    /// Returns whether the actor's node is currently [unreachable](actix_memberlist::View::is_unreachable),
    /// which means that its machine does not respond. Lookups then prefer other actors with the same name.
    pub fn is_unreachable(&self) -> bool {
        self.unreachable.load(Relaxed)
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.node == other.node && self.number == other.number && self.record == other.record
    }
}

impl Eq for Entry {}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {:?} on {} (number {})", self.name(), self.kind(), self.node, self.number)
    }
}

/// The reason why a registration ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ended {
    /// The actor stopped, or its registration was dropped.
    Stopped,
    /// The actor's node was declared dead. If the node is still running and reconnects, the actor reappears
    /// as a new entry.
    NodeDead,
    /// The actor's node left the cluster.
    NodeLeft,
    /// Another actor claimed the same name and won, or the holder [gave way](crate::Services::stand_by) to another
    /// replica. The state of the replaced actor may be stale.
    Replaced,
    /// The local node stopped, so it cannot tell what happened to the registration.
    Unknown,
    /// The claim was made [by majority](crate::Services::by_majority), and the actor's node lost contact with
    /// a quorum of the members.
    NoMajority,
}

/// Checks that a name has 1 to [`MAX_NAME`] bytes and contains neither control characters nor the wildcard
/// `*`.
pub(crate) fn check_name(name: &str) -> Result<(), &'static str> {
    match name {
        "" => Err("it is empty"),
        _ if name.len() > MAX_NAME => Err("it is longer than 255 bytes"),
        _ if name.contains('*') => Err("a name cannot contain the wildcard *"),
        _ if name.chars().any(char::is_control) => Err("it contains control characters"),
        _ => Ok(()),
    }
}

/// A pattern that matches one name, or all names with a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pattern {
    /// The name or the prefix, without the wildcard.
    pub(crate) text: String,
    pub(crate) is_prefix: bool,
}

impl Pattern {
    /// Parses a pattern such as `"desk/eur"` or `"desk/*"`.
    pub(crate) fn parse(pattern: &str) -> Result<Self, &'static str> {
        let prefix = pattern.strip_suffix('*');
        let text = prefix.unwrap_or(pattern);

        if text.contains('*') {
            return Err("the wildcard * is allowed only at the end of a pattern");
        }
        // The empty prefix matches all names, although it is not a valid name itself.
        if prefix != Some("") {
            check_name(text)?;
        }
        Ok(Self { text: text.to_owned(), is_prefix: prefix.is_some() })
    }

    pub(crate) fn matches(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.text) } else { name == self.text }
    }
}
