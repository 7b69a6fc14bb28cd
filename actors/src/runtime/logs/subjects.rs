//! The subjects of log lines. Each subject has a line of its own, so that an operator finds all of ten nodes with a wrong
//! key. Those that go on are named together in the summary of each interval.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use memberlist_protocol::membership::{Member, Name, NodeId, View};
use memberlist_protocol::util::text::name;

/// The lines of one kind in an interval, each about another subject.
pub(super) const EACH: u32 = 16;

/// The subjects that a summary names. The rest are "others".
const NAMED: usize = 50;

/// The subject of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The node that sends datagrams from this address, or is dialled there.
    At(SocketAddr),
    /// The node that dials from this host: each of its streams has another port.
    Host(IpAddr),
    /// The node of this name and address.
    Node(Name, SocketAddr),
    /// The source of seeds of this name.
    Source(Arc<str>),
    /// The messages of this KIND, or the broadcasts, for the node of this name, or from there.
    Messages(&'static str, Name),
    /// The handler of this KIND.
    Kind(&'static str),
    /// The shared value of this name, optionally with the name of one holder.
    Map(Name, Option<Name>),
}

impl Subject {
    pub(crate) fn node(id: &NodeId, addr: SocketAddr) -> Self {
        Self::Node(id.shared_name().clone(), addr)
    }

    /// The member that it is, as far as this node knows.
    pub(crate) fn member<'a>(&self, view: &'a View) -> Option<&'a Arc<Member>> {
        match self {
            Self::At(addr) => view.all().find(|member| member.addr == *addr),
            // If it is the only one there besides this node.
            Self::Host(ip) => {
                let mut there =
                    view.all().filter(|member| member.addr.ip() == *ip && member.id != view.local().id);
                there.next().filter(|_| there.next().is_none())
            }
            Self::Node(name, _) | Self::Messages(_, name) | Self::Map(_, Some(name)) => view.get(name),
            Self::Source(_) | Self::Kind(_) | Self::Map(_, None) => None,
        }
    }

    /// Returns true for the same subject. A node's port is ignored, since it may be that of one of its streams.
    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Node(name, addr), Self::Node(other, there)) => name == other && addr.ip() == there.ip(),
            _ => self == other,
        }
    }

    /// The subject for readers: an address comes with the name of the member there.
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

/// The subjects of one kind of line in an interval.
#[derive(Debug, Default)]
pub(super) struct Subjects {
    /// Each with the number of lines about it that were left out.
    known: Vec<(Subject, u64)>,
    /// A flag that a line about another subject was left out, for which there was no room.
    others: bool,
}

impl Subjects {
    /// Returns true if a subject has had its line, or there is no room for it.
    pub(super) fn is_done(&self, who: &Subject) -> bool {
        self.known.len() == NAMED || self.known.iter().any(|(known, _)| known.is(who))
    }

    /// Records a line about a subject, and whether it was written.
    pub(super) fn note(&mut self, who: Subject, written: bool) {
        let left_out = u64::from(!written);
        let room = self.known.len() < NAMED;
        match self.known.iter_mut().find(|(known, _)| known.is(&who)) {
            Some((_, count)) => *count += left_out,
            None if room => self.known.push((who, left_out)),
            None => self.others |= !written,
        }
    }

    /// Begins the next interval. Subjects for which a line was left out stay known, so they get no line of their own in it.
    /// Returns their names for the summary: ` (n4 at 10.0.0.4:7946, 10.0.0.5:7946 and others)`.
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
