//! Applies the active faults to the links of the simulated network.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use actix_memberlist::network::memory::{Firewall, Link, MemoryNetwork, Sidecar};

use super::schedule::{Event, Fault};

/// The faults currently applied to the network.
pub(super) struct NetworkFaults {
    /// The link from each host to each host.
    links: Vec<Link>,
    hosts: Vec<HostFaults>,
    /// Whether every host has a sidecar.
    mesh: bool,
    /// The phase of each event, as returned by [`turn`].
    turns: Vec<u8>,
    /// Whether a paused process has just resumed and has not yet caught up.
    pub(super) goes_on: bool,
}

/// Faults that affect a host rather than a link.
#[derive(Clone, Copy, Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent faults")]
struct HostFaults {
    paused: bool,
    stopped: bool,
    starved: bool,
    firewall: Option<Firewall>,
    udp_blocked: bool,
    idle_timeout: Option<Duration>,
    /// `None` until the host's sidecar has been set up, and in runs without a service mesh.
    sidecar: Option<Sidecar>,
}

impl HostFaults {
    /// Updates the middleboxes of the host at `at` that differ from `before`.
    fn set_middleboxes(self, before: Self, network: &MemoryNetwork, at: SocketAddr) {
        if before.firewall != self.firewall {
            network.set_firewall(at, self.firewall);
        }
        if before.udp_blocked != self.udp_blocked {
            network.set_udp_blocked(at, self.udp_blocked);
        }
        if before.idle_timeout != self.idle_timeout {
            network.set_idle_timeout(at, self.idle_timeout);
        }
        if before.sidecar != self.sidecar {
            network.set_sidecar(at, self.sidecar);
        }
    }
}

/// Read delay of a starved node.
pub(crate) const LAG: Range<Duration> = Duration::from_millis(500)..Duration::from_millis(2500);

/// Returns a link without faults.
pub(super) fn calm() -> Link {
    Link { latency: Duration::from_micros(300)..Duration::from_millis(2), ..Link::default() }
}

impl NetworkFaults {
    pub(super) fn new(nodes: usize, mesh: bool) -> Self {
        let hosts = vec![HostFaults::default(); nodes];
        Self { links: vec![calm(); nodes * nodes], hosts, mesh, turns: Vec::new(), goes_on: false }
    }

    /// Records that host `i` moved to a new address, which has no faults applied yet.
    pub(super) fn moves(&mut self, i: usize) {
        let nodes = self.hosts.len();
        (0..nodes).for_each(|other| {
            self.links[i * nodes + other] = calm();
            self.links[other * nodes + i] = calm();
        });
        self.hosts[i] = HostFaults::default();
        self.turns.clear();
    }

    /// Returns whether host `i` is paused. The result does not account for a restart during the pause.
    pub(super) fn is_stopped(&self, i: usize) -> bool {
        self.hosts[i].stopped
    }

    /// Applies the faults active at `now` to the hosts at the addresses `places`.
    pub(super) fn set(
        &mut self,
        network: &MemoryNetwork,
        places: &[SocketAddr],
        events: &[Event],
        now: Duration,
    ) {
        let turns: Vec<_> = events.iter().map(|event| turn(event, now)).collect();
        if turns == self.turns {
            return;
        }
        self.turns = turns;
        let nodes = self.hosts.len();
        let on: Vec<_> = events.iter().zip(&self.turns).filter(|(_, turn)| **turn > 0).collect();
        let active: Vec<_> = on
            .iter()
            .map(|(event, turn)| ActiveFault {
                event,
                turn: **turn,
                members: (0..nodes).map(|i| event.who.contains(&i)).collect(),
            })
            .collect();
        for from in 0..nodes {
            for to in (0..nodes).filter(|to| *to != from) {
                let link = link(&active, from, to);
                if self.links[from * nodes + to] != link {
                    network.set_link(places[from], places[to], link.clone());
                    self.links[from * nodes + to] = link;
                }
            }
            let at = places[from];
            let has =
                |is: fn(&ActiveFault<'_>) -> bool| active.iter().any(|way| way.members[from] && is(way));
            let own = || active.iter().filter(|way| way.members[from]).map(|way| &way.event.fault);
            let faults = HostFaults {
                paused: has(|way| match way.event.fault {
                    Fault::Pause => true,
                    Fault::Slow(..) => way.turn == 1,
                    _ => false,
                }),
                stopped: has(|way| matches!(way.event.fault, Fault::Stopped | Fault::Frozen)),
                starved: has(|way| way.event.fault == Fault::Starved),
                firewall: own().find_map(|fault| match fault {
                    Fault::IcmpFirewall => Some(Firewall::Icmp),
                    Fault::ResetFirewall => Some(Firewall::TcpReset),
                    _ => None,
                }),
                udp_blocked: has(|way| way.event.fault == Fault::UdpBlocked),
                idle_timeout: own().find_map(|fault| match fault {
                    Fault::IdleResets(timeout) => Some(*timeout),
                    _ => None,
                }),
                sidecar: self.mesh.then(|| match has(|way| way.event.fault == Fault::SidecarRestart) {
                    true => Sidecar::Stopped,
                    false => Sidecar::Running,
                }),
            };
            let before = std::mem::replace(&mut self.hosts[from], faults);
            match (before.paused, faults.paused) {
                (false, true) => network.pause(at),
                (true, false) => network.resume(at),
                _ => {}
            }
            match (before.stopped, faults.stopped) {
                (false, true) => network.stop(at),
                (true, false) => {
                    network.continue_process(at);
                    self.goes_on = true;
                }
                _ => {}
            }
            if before.starved != faults.starved {
                network.starve(at, faults.starved.then_some(LAG));
            }
            faults.set_middleboxes(before, network, at);
            let down = has(|way| way.event.fault == Fault::NoNetwork);
            network.fail_sends(at, down.then_some(std::io::ErrorKind::NetworkUnreachable));
        }
    }
}

/// An event that is currently active.
struct ActiveFault<'a> {
    event: &'a Event,
    turn: u8,
    /// Whether each host has the fault.
    members: Vec<bool>,
}

/// Returns an event's phase: 0 when inactive and 1 when active. Intermittent faults alternate between 1 and
/// 2.
fn turn(event: &Event, now: Duration) -> u8 {
    if now < event.at || event.end() <= now {
        return 0;
    }
    let since = now - event.at;
    let first = match event.fault {
        Fault::FlipFlop(time) => (since.as_millis() / time.as_millis().max(1)).is_multiple_of(2),
        Fault::Slow(stopped, running) => {
            since.as_millis() % (stopped + running).as_millis() < stopped.as_millis()
        }
        Fault::LeaveApart(cut) => since < cut,
        _ => true,
    };
    if first { 1 } else { 2 }
}

/// Returns the link between two hosts with all active faults applied.
fn link(active: &[ActiveFault<'_>], from: usize, to: usize) -> Link {
    let mut link = calm();
    let either = |a: f64, b: f64| 1.0 - (1.0 - a) * (1.0 - b);
    for ActiveFault { event, turn, members } in active {
        let (sends, hears) = (members[from], members[to]);
        if !sends && !hears {
            continue;
        }
        match &event.fault {
            Fault::Loss(p) => link.loss = either(link.loss, *p),
            Fault::Lossy { to: inward, from: outward } => {
                link.loss = either(link.loss, if hears { *inward } else { 0.0 });
                link.loss = either(link.loss, if sends { *outward } else { 0.0 });
            }
            Fault::Bursts(bursts) => link.bursts = Some(*bursts),
            Fault::Duplicate(p) => link.duplicate = either(link.duplicate, *p),
            Fault::Reorder(p, by) => {
                link.reorder = either(link.reorder, *p);
                link.reorder_by = link.reorder_by.max(*by);
            }
            Fault::Latency(most) => link.latency.end += *most,
            Fault::Largest(most) => link.largest = link.largest.min(*most),
            Fault::Corrupt(p) => link.corrupt = either(link.corrupt, *p),
            Fault::Truncate(p) => link.truncate = either(link.truncate, *p),
            Fault::Replay(p) => link.replay = either(link.replay, *p),
            Fault::Resets(p) => link.reset = either(link.reset, *p),
            Fault::Partition => link.cut |= sends != hears,
            Fault::Frozen => link.cut = true,
            Fault::LeaveApart(_) => link.cut |= sends != hears && *turn == 1,
            Fault::Deaf => link.cut |= hears,
            Fault::Dumb => link.cut |= sends,
            Fault::FlipFlop(_) => link.cut |= hears && *turn == 1,
            Fault::HalfConnected => {
                let one = event.who[0];
                link.cut |= (from == one || to == one) && !(sends && hears);
            }
            Fault::AcceptOnly => {
                link.mute |= hears;
                link.loss = if hears { 1.0 } else { link.loss };
            }
            Fault::Refuse => {
                link.refuse |= hears;
                link.loss = if hears { 1.0 } else { link.loss };
            }
            Fault::Star => link.cut |= from != 0 && to != 0,
            _ => {}
        }
    }
    link
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intermittent_fault_takes_turns_and_separated_nodes_meet_again() {
        let second = Duration::from_secs(1);
        let event = |fault| Event { at: second, lasts: 10 * second, fault, who: vec![0, 1] };
        let of = |fault, at: f64| turn(&event(fault), second.mul_f64(at));
        let flip = Fault::FlipFlop(2 * second);
        assert_eq!([0.5, 1.5, 3.5, 5.5, 11.5].map(|at| of(flip.clone(), at)), [0, 1, 2, 1, 0]);
        assert_eq!([0.5, 1.5, 5.5].map(|at| of(Fault::LeaveApart(3 * second), at)), [0, 1, 2]);
        let apart = event(Fault::LeaveApart(3 * second));
        let cut = |turn, from, to| {
            link(&[ActiveFault { event: &apart, turn, members: vec![true, true, false] }], from, to).cut
        };
        assert!(cut(1, 0, 2) && cut(1, 2, 1) && !cut(1, 0, 1) && !cut(2, 0, 2));
    }
}
