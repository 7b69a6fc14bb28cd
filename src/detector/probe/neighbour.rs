//! The neighbour: the member that this node pings in each interval, besides one in a random order. Its
//! first missed answer comes within an interval, where chance may take five.
//!
//! In the order of the [ring](crate::gossip::ring) the first two members are neighbours, and so are the
//! next two. One ping shows both that the other is there, so the one that was pinged pings only when
//! the next one does not come.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use super::{Detector, Turn, member_at};
use crate::gossip::ring::{Places, place};
use crate::membership::{Member, MemberState, Name, View};
use crate::wire::message::Ping;

/// The neighbour of the local node. A suspect is nobody's: others look after it.
#[derive(Debug, Default)]
pub(super) struct Neighbour {
    /// The number of the view that it was found in.
    rev: Option<u64>,
    name: Option<Name>,
    living: Places,
}

impl Neighbour {
    /// The neighbour in that view.
    pub(super) fn of(&mut self, view: &View) -> Option<Arc<Member>> {
        if self.rev != Some(view.rev()) {
            self.living.follow(view, |member| member.state == MemberState::Alive);
            (self.rev, self.name) = (Some(view.rev()), neighbour(place(&view.local().id), &self.living));
            self.living.free_if_small();
        }
        view.get(self.name.as_ref()?).cloned()
    }
}

fn neighbour(own: u64, others: &Places) -> Option<Name> {
    if others.is_empty() {
        return None;
    }
    let rank = others.rank(own);
    let members = others.len() + 1;
    let neighbour = match members - rank {
        // The last three of an odd number look after each other in a circle.
        1 if members % 2 == 1 => rank - 2,
        2 | 3 if members % 2 == 1 => rank + 1,
        _ => rank ^ 1,
    };
    let index = neighbour - usize::from(neighbour > rank);
    Some(others[index].1.id.shared_name().clone())
}

impl Detector {
    /// Notes a ping that came from the address `from`. One of the neighbour shows that it is there, so
    /// it is pinged only if its next one does not come. [`Detector::due`] may be later afterwards.
    pub fn pinged_by(&mut self, ping: &Ping, from: SocketAddr, view: &View, now: Instant) {
        let Neighbour { rev, name, .. } = &self.neighbour;
        let is_neighbour = *rev == Some(view.rev()) && name.as_ref() == Some(ping.from.shared_name());
        if is_neighbour && member_at(view, &ping.from, from).is_some() {
            let mut expected = now + self.config.probe_interval + self.ack_timeout();
            // Only an ack shows that others hear this node, which needs one within the limit to
            // know that it does not count as dead.
            if let Some((answered, limit)) = self.answered.zip(self.config.frozen_limit()) {
                expected = expected.min(answered + limit.saturating_sub(self.config.probe_timeout));
            }
            if let Some(next) = &mut self.next_probe[Turn::Neighbour as usize] {
                *next = expected.max(*next);
            }
        }
    }
}
