//! Fast retries after the last seed of a source has left or failed.
//!
//! A node that is the only seed of its cluster knows no peers after a restart, so its peers must contact it.
//! Until then, the node runs as a single-node cluster. If another seed is still a member, the restarted node
//! joins through that seed, and no fast retries are needed.
//!
//! If a seed crashes and restarts immediately, its peers notice only after a probe has failed. The seed
//! shortens that delay by joining the sender of the probe.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use memberlist_protocol::membership::{MemberState, Name, NodeId, View};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::{Instant, sleep_until, timeout};

use crate::joining::JoiningNode;

/// The retry interval of the first three members in name order.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long fast retries continue. Afterwards only the regular searches look for the seed.
const RETRY_PERIOD: Duration = Duration::from_secs(600);

/// The maximum number of addresses of a watched source, because each retry dials every address.
const MAX_ADDRS: usize = 8;

/// The maximum number of retries that reach a seed without making it a member, as when the seed has left but
/// its process keeps running. Each such retry costs a full state exchange.
const MAX_FUTILE_EXCHANGES: u32 = 10;

/// How long after startup a seed joins the senders of pings addressed to its previous instance.
const FORMER_PEER_PERIOD: Duration = Duration::from_secs(10);

/// The maximum number of joins that such pings trigger. The limit is low because the source address of a ping
/// can be forged.
const MAX_FORMER_PEERS: usize = 3;

/// The members most recently found at the seed addresses of one source. They may include this node.
#[derive(Default)]
pub(super) struct SeedWatch(RefCell<Vec<Name>>);

impl SeedWatch {
    /// Records the result of a search. A search that found no member keeps the previous members.
    pub(super) fn update(&self, view: &View, addrs: &BTreeSet<SocketAddr>, reached: &[NodeId]) {
        if addrs.len() > MAX_ADDRS {
            return self.0.borrow_mut().clear();
        }
        // A seed behind NAT or a load balancer advertises an address that differs from the dialled address.
        let at_seeds = view.alive().filter(|member| addrs.contains(&member.addr)).map(|member| &member.id);
        let names: Vec<_> = at_seeds.chain(reached).map(|id| id.shared_name().clone()).collect();
        if !names.is_empty() {
            self.0.replace(names);
        }
    }

    /// Returns true if the source had members as seeds, and all of them are suspected or gone.
    fn are_all_missing(&self, view: &View) -> bool {
        let is_running = |name: &Name| {
            view.is_on_probation(name) || view.get(name).is_some_and(|seed| seed.state == MemberState::Alive)
        };
        let names = self.0.borrow();
        !names.is_empty() && !names.iter().any(is_running) && !view.local().state.is_gone()
    }

    /// Returns the delay before the first retry. The delay is random, to spread the retries of different
    /// members.
    fn first_delay(&self, view: &View, rng: &mut Xoshiro256PlusPlus) -> Duration {
        let is_suspect = |name: &Name| view.get(name).is_some_and(|seed| seed.state == MemberState::Suspect);
        match retry_interval(view) {
            // A crashed seed may have restarted while its peers were detecting the crash.
            RETRY_INTERVAL if self.0.borrow().iter().any(is_suspect) => Duration::ZERO,
            interval => interval.mul_f64(rng.random()),
        }
    }

    /// Calls `join` with the senders of pings for a previous instance, while this node is its own seed and knows no peer.
    pub(super) async fn join_former_peers(&self, node: &JoiningNode, join: impl AsyncFn(SocketAddr)) {
        let mut former_peer = node.former_peer.subscribe();
        let joins = async {
            for _ in 0..MAX_FORMER_PEERS {
                former_peer.changed().await.ok()?;
                let (addr, view) = ((*former_peer.borrow_and_update())?, node.view.borrow().clone());
                let is_own_seed = self.0.borrow().iter().any(|name| **name == *view.local().name());
                if is_own_seed && view.members().len() == 1 && !view.local().state.is_gone() {
                    join(addr).await;
                }
            }
            Some(())
        };
        let _ = timeout(FORMER_PEER_PERIOD, joins).await;
    }

    /// Calls `retry` repeatedly whenever all seeds are missing. `retry` returns true if it reached a seed.
    pub(super) async fn run(
        &self,
        node: &JoiningNode,
        mut rng: Xoshiro256PlusPlus,
        retry: impl AsyncFn() -> bool,
    ) {
        let mut view = node.view.follow();
        while view.until(|view| self.are_all_missing(view)).await.is_ok() {
            let (end, mut futile_exchanges) = (Instant::now() + RETRY_PERIOD, 0);
            let mut next = Instant::now() + self.first_delay(&view.see(), &mut rng);
            while next < end && futile_exchanges < MAX_FUTILE_EXCHANGES {
                tokio::select! {
                    biased;
                    _ = view.until(|view| !self.are_all_missing(view)) => break,
                    () = sleep_until(next) => {}
                }
                next = Instant::now() + retry_interval(&view.see());
                futile_exchanges += u32::from(retry().await);
            }
            if view.until(|view| !self.are_all_missing(view)).await.is_err() {
                return;
            }
        }
    }
}

/// Returns this node's retry interval: 1 s for the first three members in name order, then 2 s, 3 s and so
/// on.
///
/// The total rate grows only logarithmically with the cluster size, and stays below 10 per second. Every
/// member takes part, because the first three may have different seeds.
fn retry_interval(view: &View) -> Duration {
    let rank = view.rank(&view.local().id).unwrap_or(0);
    RETRY_INTERVAL.saturating_mul(u32::try_from(rank.saturating_sub(1).max(1)).unwrap_or(u32::MAX))
}
