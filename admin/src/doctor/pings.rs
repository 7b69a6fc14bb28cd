//! Measures the packet loss to individual peers.
//!
//! The failure detector probes each peer only every few seconds, so its loss rate is imprecise and stays high
//! long after a repair. A lost probe therefore only starts a measurement: each periodic check then sends the
//! peer a series of pings, until enough consecutive pings are answered.
//!
//! In a cluster of up to 50 nodes, one series is enough, so a finding about packet loss ends about ten seconds
//! after the repair. Larger clusters send fewer pings per node, so the finding lasts longer.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use actix_memberlist::member_info::ProbeStats;
use actix_memberlist::{MemberState, NodeId, View};

use super::reach::Loss;

/// A measurement ends when this many consecutive pings are answered. A path that loses a fifth of its pings
/// achieves that in one attempt of a hundred.
const CLEAN_SERIES: usize = 20;

/// The number of pings that one lossy member receives per check if all of its peers measure the loss.
const PINGS_PER_MEMBER: usize = 1000;

/// Maximum number of peers that are measured at the same time.
const MAX_MEASURED: usize = 16;

/// The outcomes of the latest pings to one peer.
#[derive(Debug, Default)]
struct History {
    /// One bit for each of the last 64 pings, set if the ping was lost. The lowest bit is the latest ping.
    loss_bits: u64,
    /// The number of pings that `loss_bits` records.
    ping_count: u32,
    /// The number of periodic checks that have pinged the peer.
    check_count: u32,
}

impl History {
    fn record_ping(&mut self, is_lost: bool) {
        self.loss_bits <<= 1;
        if is_lost {
            self.loss_bits |= 1;
        }
        self.ping_count = (self.ping_count + 1).min(u64::BITS);
    }

    /// Returns the number of pings that were lost since the last response.
    fn consecutive_losses(&self) -> u32 {
        self.loss_bits.trailing_ones()
    }

    /// Returns the number of pings that were answered since the last loss.
    fn consecutive_responses(&self) -> usize {
        self.loss_bits.trailing_zeros().min(self.ping_count) as usize
    }

    fn loss(&self) -> Loss {
        let lost_count = self.loss_bits.count_ones();
        Loss { share: lost_count as f32 / self.ping_count as f32, missed: self.consecutive_losses() }
    }
}

/// The measurements that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    /// The failure detector's statistics at the previous check, for the peers that had lost probes.
    previous_probes: BTreeMap<NodeId, ProbeStats>,
    /// The peers that are being measured, by name.
    measured: BTreeMap<String, History>,
}

/// Returns how many pings a check sends to each measured peer.
pub(super) fn series_len(view: &View) -> usize {
    let pings_per_sender = PINGS_PER_MEMBER / view.alive_count().max(1);
    pings_per_sender.clamp(1, CLEAN_SERIES)
}

impl Pings {
    /// Starts a measurement for each peer that has lost more probes, and returns the peers to ping in this check.
    pub(super) fn choose_peers(
        &mut self,
        mut probes: BTreeMap<NodeId, ProbeStats>,
        view: &View,
    ) -> Vec<(String, SocketAddr)> {
        let is_present = |name: &str| view.get(name).is_some_and(|member| member.state.is_present());
        self.measured.retain(|name, _| is_present(name));
        probes.retain(|id, stats| stats.loss > 0.0 && is_present(id.name()));

        for (id, stats) in &probes {
            let has_new_loss = match self.previous_probes.get(id) {
                Some(previous) => stats.loss > previous.loss || stats.missed > previous.missed,
                None => true,
            };
            if has_new_loss && self.measured.len() < MAX_MEASURED {
                self.measured.entry(id.name().to_owned()).or_default();
            }
        }
        self.previous_probes = probes;

        self.measured
            .keys()
            .filter_map(|name| view.get(name))
            .filter(|member| member.state == MemberState::Alive)
            .map(|member| (member.name().to_owned(), member.addr))
            .collect()
    }

    /// Records which pings of a series were lost. Returns the number of pings lost since the last response.
    pub(super) fn record(&mut self, peer: &str, losses: &[bool]) -> u32 {
        let Some(history) = self.measured.get_mut(peer) else { return 0 };
        for &is_lost in losses {
            history.record_ping(is_lost);
        }
        history.check_count = history.check_count.saturating_add(1);

        let consecutive_losses = history.consecutive_losses();
        if history.consecutive_responses() >= CLEAN_SERIES {
            self.measured.remove(peer);
        }
        consecutive_losses
    }

    /// Returns the loss to each peer. One check is not enough, because a brief pause loses a whole series.
    pub(super) fn losses(&self) -> BTreeMap<String, Loss> {
        self.measured
            .iter()
            .filter(|(_, history)| history.check_count > 1 && history.loss_bits != 0)
            .map(|(name, history)| (name.clone(), history.loss()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_reported_from_the_second_series_until_a_series_is_answered() {
        let mut pings =
            Pings { measured: [("n2".to_owned(), History::default())].into(), ..Pings::default() };
        let mut share = |lost: usize| {
            let losses: Vec<_> = (0..CLEAN_SERIES).map(|ping| ping < lost).collect();
            pings.record("n2", &losses);
            pings.losses().get("n2").map(|loss| loss.share)
        };
        assert_eq!([share(4), share(6), share(0), share(4)], [None, Some(0.25), None, None]);
    }
}
