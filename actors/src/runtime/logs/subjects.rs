//! Per-subject rate limits for log lines.
//!
//! Each subject gets its own line, so that an operator can find all ten nodes with a wrong key, for example.
//! Subjects that keep recurring are listed together in each interval's summary.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use memberlist_protocol::membership::{Member, MemberState, Name, NodeId, View};
use memberlist_protocol::util::text::name;

/// Maximum number of log lines per category that are written in one rate-limit interval. Each of these lines
/// must be about a different subject, such as a different peer.
pub(super) const MAX_LINES_PER_INTERVAL: u32 = 16;

/// Maximum number of subjects, such as peers, that are named in a summary of suppressed log lines. Any
/// further subjects are shown as "others".
const MAX_LISTED: usize = 50;

/// The peer, seed source, message type or shared value that a log line is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// A peer that is identified by its address. The address is either the source of the peer's datagrams, or
    /// the address that this node dialled.
    At(SocketAddr),
    /// A peer that opened a stream from this IP address. The port is omitted because it differs for each
    /// stream.
    Host(IpAddr),
    /// The node with this name and address.
    Node(Name, SocketAddr),
    /// The seed source with this name.
    Source(Arc<str>),
    /// The traffic between this node and the named peer. The first field selects either one message `KIND` or
    /// broadcasts.
    Messages(&'static str, Name),
    /// The local handler for messages of this `KIND`, or for the `Node` actor's messages of this name.
    Kind(&'static str),
    /// The shared value with the given name. The second field optionally names a peer that holds a replica of
    /// the value.
    Map(Name, Option<Name>),
}

impl Subject {
    pub(crate) fn node(id: &NodeId, addr: SocketAddr) -> Self {
        Self::Node(id.shared_name().clone(), addr)
    }

    /// Returns the member that this subject refers to, if known.
    pub(crate) fn member<'a>(&self, view: &'a View) -> Option<&'a Arc<Member>> {
        match self {
            Self::At(addr) => view.all().find(|member| member.addr == *addr),
            Self::Host(ip) => sole_peer_on_host(view, *ip),
            Self::Node(name, _) | Self::Messages(_, name) | Self::Map(_, Some(name)) => view.get(name),
            Self::Source(_) | Self::Kind(_) | Self::Map(_, None) => None,
        }
    }

    /// Returns whether both values refer to the same subject. A node's port is ignored, because it may be the
    /// ephemeral port of a stream.
    pub(crate) fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Node(name, addr), Self::Node(other_name, other_addr)) => {
                name == other_name && addr.ip() == other_addr.ip()
            }
            _ => self == other,
        }
    }

    /// Describes the subject for the log. An address is shown with the name of the member at that address.
    fn description(&self, view: &View) -> String {
        match self {
            Self::At(addr) => self.with_member_name(addr.to_string(), view),
            Self::Host(ip) => self.with_member_name(ip.to_string(), view),
            Self::Node(node, addr) => format!("{} at {addr}", name(node)),
            Self::Source(source) => source.to_string(),
            Self::Map(map, None) => name(map).to_string(),
            Self::Map(map, Some(holder)) => format!("{} with {}", name(map), name(holder)),
            Self::Kind(kind) => (*kind).to_owned(),
            Self::Messages(kind, peer) => format!("{kind} with {}", name(peer)),
        }
    }

    fn with_member_name(&self, address: String, view: &View) -> String {
        match self.member(view) {
            Some(member) => format!("{} at {address}", name(member.name())),
            None => address,
        }
    }
}

/// Returns the peer that a host's address identifies, which requires that exactly one peer runs on that host.
fn sole_peer_on_host(view: &View, host: IpAddr) -> Option<&Arc<Member>> {
    let local = view.local();
    let mut peers_on_host = view.all().filter(|member| member.addr.ip() == host && member.id != local.id);
    let peer = peers_on_host.next()?;
    if peers_on_host.next().is_some() {
        return None;
    }

    // On this node's own host, an unknown node is a likelier sender than a healthy peer.
    if host == local.addr.ip() && peer.state == MemberState::Alive {
        return None;
    }
    Some(peer)
}

/// The subjects, such as peers, of the log lines in one category. Covers only the current rate-limit
/// interval.
#[derive(Debug, Default)]
pub(super) struct Subjects {
    listed: Vec<ListedSubject>,
    /// Whether a log line was suppressed without recording its subject, because `MAX_LISTED` subjects had
    /// already been recorded.
    has_unlisted: bool,
}

#[derive(Debug)]
struct ListedSubject {
    subject: Subject,
    /// Whether a log line about the subject was suppressed in this interval.
    was_suppressed: bool,
}

impl Subjects {
    /// Returns true if further log lines about `subject` must be suppressed in this interval. This is the case if
    /// the subject is already listed, or if the list is full.
    pub(super) fn must_suppress(&self, subject: &Subject) -> bool {
        self.listed.len() == MAX_LISTED || self.listed.iter().any(|entry| entry.subject.is(subject))
    }

    /// Records that a log line about `subject` was written or suppressed.
    pub(super) fn note(&mut self, subject: Subject, was_suppressed: bool) {
        if let Some(entry) = self.listed.iter_mut().find(|entry| entry.subject.is(&subject)) {
            entry.was_suppressed |= was_suppressed;
        } else if self.listed.len() < MAX_LISTED {
            self.listed.push(ListedSubject { subject, was_suppressed });
        } else {
            self.has_unlisted |= was_suppressed;
        }
    }

    /// Starts the next rate-limit interval. Subjects whose lines were suppressed stay in the list, so their
    /// lines remain suppressed in the new interval.
    ///
    /// Returns those subjects formatted for the summary, for example
    /// ` (n4 at 10.0.0.4:7946, 10.0.0.5:7946 and others)`.
    pub(super) fn start_interval(&mut self, view: &View) -> String {
        self.listed.retain(|entry| entry.was_suppressed);
        for entry in &mut self.listed {
            entry.was_suppressed = false;
        }

        let mut descriptions: Vec<_> =
            self.listed.iter().map(|entry| entry.subject.description(view)).collect();
        if self.has_unlisted {
            self.has_unlisted = false;
            descriptions.push("others".to_owned());
        }

        match descriptions.split_last() {
            None => String::new(),
            Some((last, [])) => format!(" ({last})"),
            Some((last, rest)) => format!(" ({} and {last})", rest.join(", ")),
        }
    }
}
