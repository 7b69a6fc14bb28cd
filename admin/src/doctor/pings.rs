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

use actix_memberlist::{MemberState, NodeId, ProbeStats, View};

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
    lost: u64,
    pings: u32,
    checks: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Pings {
    /// The failure detector's statistics at the previous check, for the peers that had lost probes.
    probes: BTreeMap<NodeId, ProbeStats>,
    measured: BTreeMap<String, History>,
}

/// Returns how many pings a check sends to each measured peer.
pub(super) fn series_len(view: &View) -> usize {
    (PINGS_PER_MEMBER / view.alive_count().max(1)).clamp(1, CLEAN_SERIES)
}

impl Pings {
    /// Returns the peers to ping in this check.
    pub(super) fn next(
        &mut self,
        mut probes: BTreeMap<NodeId, ProbeStats>,
        view: &View,
    ) -> Vec<(String, SocketAddr)> {
        let is_present = |name: &str| view.get(name).is_some_and(|member| member.state.is_present());
        self.measured.retain(|name, _| is_present(name));
        probes.retain(|id, stats| stats.loss > 0.0 && is_present(id.name()));
        for (id, stats) in &probes {
            let is_worse = |before: &ProbeStats| stats.loss > before.loss || stats.missed > before.missed;
            if self.probes.get(id).is_none_or(is_worse) && self.measured.len() < MAX_MEASURED {
                self.measured.entry(id.name().to_owned()).or_default();
            }
        }
        self.probes = probes;
        let members = self.measured.keys().filter_map(|name| view.get(name));
        let alive = members.filter(|member| member.state == MemberState::Alive);
        alive.map(|member| (member.name().to_owned(), member.addr)).collect()
    }

    /// Records which pings of a series were lost. Returns the number of pings lost since the last answer.
    pub(super) fn note(&mut self, to: &str, lost: &[bool]) -> u32 {
        let Some(history) = self.measured.get_mut(to) else { return 0 };
        for is_lost in lost {
            history.lost = history.lost << 1 | u64::from(*is_lost);
            history.pings = (history.pings + 1).min(u64::BITS);
        }
        history.checks = history.checks.saturating_add(1);
        let missed = history.lost.trailing_ones();
        if history.lost.trailing_zeros().min(history.pings) as usize >= CLEAN_SERIES {
            self.measured.remove(to);
        }
        missed
    }

    /// Returns the loss to each peer. One check is not enough, because a brief pause loses a whole series.
    pub(super) fn losses(&self) -> BTreeMap<String, Loss> {
        let lossy = self.measured.iter().filter(|(_, history)| history.checks > 1 && history.lost != 0);
        let loss = |history: &History| Loss {
            share: history.lost.count_ones() as f32 / history.pings as f32,
            missed: history.lost.trailing_ones(),
        };
        lossy.map(|(name, history)| (name.clone(), loss(history))).collect()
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
            pings.note("n2", &Vec::from_iter((0..CLEAN_SERIES).map(|ping| ping < lost)));
            pings.losses().get("n2").map(|loss| loss.share)
        };
        assert_eq!([share(4), share(6), share(0), share(4)], [None, Some(0.25), None, None]);
    }
}
