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
    /// The local handler for messages of this `KIND`.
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
            // A host identifies a member only if exactly one peer runs on it. On this node's own host, a further
            // node is a likelier sender than a healthy peer.
            Self::Host(ip) => {
                let mut there =
                    view.all().filter(|member| member.addr.ip() == *ip && member.id != view.local().id);
                let only = there.next().filter(|_| there.next().is_none());
                only.filter(|member| *ip != view.local().addr.ip() || member.state != MemberState::Alive)
            }
            Self::Node(name, _) | Self::Messages(_, name) | Self::Map(_, Some(name)) => view.get(name),
            Self::Source(_) | Self::Kind(_) | Self::Map(_, None) => None,
        }
    }

    /// Returns whether both values refer to the same subject. A node's port is ignored, because it may be the
    /// ephemeral port of a stream.
    pub(crate) fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Node(name, addr), Self::Node(other, there)) => name == other && addr.ip() == there.ip(),
            _ => self == other,
        }
    }

    /// Describes the subject for the log. An address is shown with the name of the member at that address.
    fn description(&self, view: &View) -> String {
        let known = |at: String| match self.member(view) {
            Some(member) => format!("{} at {at}", name(member.name())),
            None => at,
        };
        match self {
            Self::At(addr) => known(addr.to_string()),
            Self::Host(ip) => known(ip.to_string()),
            Self::Node(id, addr) => format!("{} at {addr}", name(id)),
            Self::Source(source) => source.to_string(),
            Self::Map(map, None) => name(map).to_string(),
            Self::Map(map, Some(holder)) => format!("{} with {}", name(map), name(holder)),
            Self::Kind(kind) => (*kind).to_owned(),
            Self::Messages(kind, to) => format!("{kind} with {}", name(to)),
        }
    }
}

/// The subjects, such as peers, of the log lines in one category. Covers only the current rate-limit
/// interval.
#[derive(Debug, Default)]
pub(super) struct Subjects {
    /// The subjects recorded so far, each with the number of log lines about it that were suppressed.
    known: Vec<(Subject, u64)>,
    /// Whether a log line was suppressed without recording its subject, because `MAX_LISTED` subjects had
    /// already been recorded.
    others: bool,
}

impl Subjects {
    /// Returns true if further log lines about `who` must be suppressed in this interval. This is the case if
    /// `who` is already in the list of recorded subjects. It is also the case if that list is full
    /// (`MAX_LISTED` entries).
    pub(super) fn is_done(&self, who: &Subject) -> bool {
        self.known.len() == MAX_LISTED || self.known.iter().any(|(known, _)| known.is(who))
    }

    /// Records that a log line was about the subject `who`. `written` is true if the line was written, and
    /// false if it was suppressed.
    pub(super) fn note(&mut self, who: Subject, written: bool) {
        let left_out = u64::from(!written);
        let room = self.known.len() < MAX_LISTED;
        match self.known.iter_mut().find(|(known, _)| known.is(&who)) {
            Some((_, count)) => *count += left_out,
            None if room => self.known.push((who, left_out)),
            None => self.others |= !written,
        }
    }

    /// Starts the next rate-limit interval. Subjects whose lines were suppressed stay in the list, so their
    /// lines remain suppressed in the new interval.
    ///
    /// Returns those subjects formatted for the summary, for example
    /// ` (n4 at 10.0.0.4:7946, 10.0.0.5:7946 and others)`.
    pub(super) fn begin(&mut self, view: &View) -> String {
        self.known.retain(|(_, left_out)| *left_out > 0);
        self.known.iter_mut().for_each(|(_, left_out)| *left_out = 0);
        let mut named: Vec<_> = self.known.iter().map(|(who, _)| who.description(view)).collect();
        if std::mem::take(&mut self.others) {
            named.push("others".to_owned());
        }
        match named.split_last() {
            None => String::new(),
            Some((last, [])) => format!(" ({last})"),
            Some((last, rest)) => format!(" ({} and {last})", rest.join(", ")),
        }
    }
}
