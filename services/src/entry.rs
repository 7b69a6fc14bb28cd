//! Registered actors as all nodes know them, and patterns of names.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use actix_memberlist::NodeId;
use serde::{Deserialize, Serialize};

/// The longest name, label or KIND, in bytes.
pub const MAX_NAME: usize = 255;

/// The KIND of the entries of those that stand by.
pub(crate) const WAITS: &str = "services.waits/1";

/// The KIND of the entry of a host of keyed actors. Its label says under which promise.
pub(crate) const HOST: &str = "services.host/1";

/// The KIND of such a host's offer to own slots. Its label has the number of the host, and its lease
/// in milliseconds.
pub(crate) const OFFER: &str = "services.offer/1";

/// The kind of thing that an entry registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// An actor that handles messages. Others may have the same name.
    Actor,
    /// An actor that claims to be the only one of its name. Of several claims the one with the
    /// lowest number counts: see [`claims`](crate::claims).
    Claim(u64),
    /// The hub of a node with subscribers to a topic: it gets each published message once for all
    /// of them. Also a node that stands by for a name ([`WAITS`]), or hosts keyed actors.
    Hub,
    /// A subscriber of a topic.
    Subscriber,
}

/// An entry as its node announces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) name: Arc<str>,
    pub(crate) kind: Arc<str>,
    pub(crate) label: Option<Arc<str>>,
    pub(crate) role: Role,
}

impl Record {
    /// The bytes that count against the limit of the registry: about what the entry takes in
    /// memory.
    pub(crate) fn cost(&self) -> usize {
        256 + self.text()
    }

    /// The length of its texts in bytes.
    pub(crate) fn text(&self) -> usize {
        self.name.len() + self.kind.len() + self.label.as_ref().map_or(0, |label| label.len())
    }

    pub(crate) fn is_claim(&self) -> bool {
        matches!(self.role, Role::Claim(_))
    }

    /// Whether the texts are valid: entries of other nodes are checked, too.
    pub(crate) fn is_valid(&self) -> bool {
        let label = self.label.as_deref().unwrap_or("");
        check_name(&self.name).is_ok() && [label, &self.kind].iter().all(|text| text.len() <= MAX_NAME)
    }
}

/// A registered actor, as all nodes know it. It is bound to one instance of a node and one actor
/// there, and ends with them.
pub struct Entry {
    pub(crate) record: Record,
    pub(crate) node: NodeId,
    /// Its number among all registrations of its node, by which messages are addressed to it there.
    pub(crate) number: u64,
    /// Why it has ended, once it has.
    pub(crate) ended: OnceLock<Ended>,
    /// How many requests of this node to the actor are under way.
    pub(crate) busy: AtomicU32,
    /// Whether the node is unreachable. All its entries share this.
    pub(crate) unreachable: Arc<AtomicBool>,
}

impl Entry {
    pub(crate) fn new(node: NodeId, number: u64, record: Record) -> Self {
        let (ended, busy, unreachable) = Default::default();
        Self { record, node, number, ended, busy, unreachable }
    }

    /// A new entry for the same actor, on another instance of its node or after its end.
    pub(crate) fn again(&self, node: &NodeId) -> Self {
        let unreachable = self.unreachable.clone();
        Self { unreachable, ..Self::new(node.clone(), self.number, self.record.clone()) }
    }

    /// The name under which the actor is registered, or the topic that it has subscribed to.
    pub fn name(&self) -> &str {
        &self.record.name
    }

    /// The [`KIND`](actix_memberlist::PeerMessage::KIND) of the messages that it handles.
    pub fn kind(&self) -> &str {
        &self.record.kind
    }

    /// The label of a subscriber; empty for all others.
    pub fn label(&self) -> &str {
        self.record.label.as_deref().unwrap_or("")
    }

    /// Its number among all registrations of its node, which tells apart actors of the same name.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The node on which it runs.
    pub fn node(&self) -> &NodeId {
        &self.node
    }

    /// Whether its node is [unreachable](actix_memberlist::View::is_unreachable) now: its host is
    /// silent. Look-ups then return other actors of that name, if there are any.
    pub fn is_unreachable(&self) -> bool {
        self.unreachable.load(Relaxed)
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        (&self.node, self.number, &self.record) == (&other.node, other.number, &other.record)
    }
}

impl Eq for Entry {}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {:?} on {} (number {})", self.name(), self.kind(), self.node, self.number)
    }
}

/// The reason why a registration has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ended {
    /// It has stopped, or its registration was dropped.
    Stopped,
    /// Its node is dead, or out of reach for so long that it counts as dead. If it does run, it
    /// comes back as a new entry.
    NodeDead,
    /// Its node has left the cluster.
    NodeLeft,
    /// Another actor has claimed the same name, and that claim counts. The state of this actor may
    /// be out of date.
    Replaced,
    /// The node that watches has stopped, so it cannot learn the reason any more.
    Unknown,
    /// Its node sees no more than half of the members, and the claim was made [by
    /// majority](crate::Services::by_majority).
    NoMajority,
}

/// Checks a name: 1 to [`MAX_NAME`] bytes without control characters or `*`, which stands for any
/// end in a pattern.
pub(crate) fn check_name(name: &str) -> Result<(), &'static str> {
    match name {
        "" => Err("it is empty"),
        _ if name.len() > MAX_NAME => Err("it is longer than 255 bytes"),
        _ if name.contains('*') => Err("a * has a meaning in patterns only"),
        _ if name.chars().any(char::is_control) => Err("it has control characters"),
        _ => Ok(()),
    }
}

/// A pattern of names: a single name, or all names with the same beginning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pattern {
    pub(crate) text: String,
    pub(crate) any_end: bool,
}

impl Pattern {
    /// Reads `"desk/eur"` or `"desk/*"`.
    pub(crate) fn read(text: &str) -> Result<Self, &'static str> {
        let (text, any_end) = text.strip_suffix('*').map_or((text, false), |start| (start, true));
        if !(any_end && text.is_empty()) {
            check_name(text)?;
        }
        Ok(Self { text: text.to_owned(), any_end })
    }

    pub(crate) fn matches(&self, name: &str) -> bool {
        if self.any_end { name.starts_with(&self.text) } else { name == self.text }
    }
}
