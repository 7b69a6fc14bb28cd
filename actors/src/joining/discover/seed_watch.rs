//! Fast retries after the last seed of a source has left or failed.
//!
//! A node that is the only seed of its cluster knows no peers after a restart, so its peers must contact it.
//! Until then, the node runs as a single-node cluster. If another seed is still a member, the restarted node
//! joins through that seed, and no fast retries are needed.
//!
//! If a seed crashes and restarts immediately, its peers notice only after a probe has failed. The seed
//! shortens that delay by joining the sender of the probe.
//!
//! - Members start to retry when every seed from a discovery source has left, is suspected or is dead. In
//!   each retry, a member queries that source again and dials its seeds. Each member's retry interval depends
//!   on its position when the members are sorted by name. The first three members retry every second, the
//!   fourth retries every 2 s, the fifth every 3 s, and so on. The whole cluster therefore makes at most
//!   about 10 connection attempts per second.
//! - These retries stop after ten minutes. They also stop after ten attempts that reach a seed without making
//!   it a member again. Only regular discovery (`discover_interval`) then continues.
//! - If the seed restarts before its crash is detected, peers are still probing its previous instance. The
//!   restarted seed joins the cluster through the first peer that sends such a probe. That probe can take up
//!   to three `probe_interval`s to arrive. A node joins in this way only if it has no peers and its own
//!   address is in its seed list. It does so at most three times, and only in the first 10 s after it starts.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;

use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::membership::{MemberState, Name, NodeId, View};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::{Instant, sleep_until, timeout};

use crate::joining::JoiningContext;
use crate::runtime::{Core, Follower};

/// The base interval between attempts to reconnect to a seed that has left or failed. The three members whose
/// names sort first use this interval. All other members use a multiple of it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long the node makes frequent reconnection attempts after a seed has left or failed. After this period,
/// only the periodic seed search tries to reach the seed.
const RETRY_PERIOD: Duration = Duration::from_secs(600);

/// The maximum number of addresses that a seed source may have to qualify for frequent reconnection attempts.
/// The limit exists because each attempt dials every address of the source.
const MAX_ADDRS: usize = 8;

/// The maximum number of reconnection attempts that may reach a seed without making it a member again. Such
/// attempts occur when the seed has left the cluster but its process is still running. They are limited
/// because each one costs a full state exchange.
const MAX_FUTILE_EXCHANGES: u32 = 10;

/// How long after startup a restarted seed node watches for pings that are addressed to its previous
/// instance. During this period, the node joins the sender of such a ping.
const FORMER_PEER_PERIOD: Duration = Duration::from_secs(10);

/// The number of pings for this node's previous instance that are examined, each of which can trigger a join.
/// The limit is low because the source address of a ping can be forged.
const MAX_FORMER_PEERS: usize = 3;

/// Watches whether the seeds of one source are still members.
#[derive(Default)]
pub(super) struct SeedWatch {
    /// The names of the members that were most recently found at the source's addresses. The list may include this
    /// node.
    seed_names: RefCell<Vec<Name>>,
}

impl SeedWatch {
    /// Records which members a seed search found at the source's addresses. If the search found no members,
    /// the previously recorded members are kept. A source with more than [`MAX_ADDRS`] addresses is not watched.
    pub(super) fn update(&self, view: &View, addrs: &SortedSet<SocketAddr>, reached: &[NodeId]) {
        if addrs.len() > MAX_ADDRS {
            self.seed_names.borrow_mut().clear();
            return;
        }

        // The reached nodes are added because a seed behind NAT or a load balancer advertises an address that differs
        // from the dialled address.
        let listed_members = view.alive().filter(|member| addrs.contains(&member.addr));
        let ids = listed_members.map(|member| &member.id).chain(reached);
        let names: Vec<_> = ids.map(|id| id.shared_name().clone()).collect();
        if !names.is_empty() {
            self.seed_names.replace(names);
        }
    }

    /// Returns true if all of this source's recorded seed members are suspect, dead or departed. Returns
    /// false if no member is recorded. Also returns false if this node has left the cluster.
    fn are_all_missing(&self, view: &View) -> bool {
        // A flapping member is *on probation*, and is listed as dead although it is running.
        let is_running = |name: &Name| {
            view.is_on_probation(name) || view.get(name).is_some_and(|seed| seed.state == MemberState::Alive)
        };
        let names = self.seed_names.borrow();
        !names.is_empty() && !names.iter().any(is_running) && !view.local().state.is_gone()
    }

    /// Returns the delay before the first attempt to reconnect to a lost seed. The delay is random, so that
    /// different members do not retry at the same time.
    fn first_delay(&self, view: &View, rng: &mut Xoshiro256PlusPlus) -> Duration {
        let is_suspect = |name: &Name| view.get(name).is_some_and(|seed| seed.state == MemberState::Suspect);
        let interval = retry_interval(view);
        let has_shortest_interval = interval == RETRY_INTERVAL;

        // A crashed seed may have restarted while its peers were detecting the crash, so the first three members dial a
        // suspect immediately.
        if has_shortest_interval && self.seed_names.borrow().iter().any(is_suspect) {
            return Duration::ZERO;
        }
        interval.mul_f64(rng.random())
    }

    /// Calls `join` with the address of each peer that pings this node's previous instance. A ping is handled
    /// only if all of these conditions hold:
    ///
    /// - This node started recently.
    /// - This node has no peers.
    /// - This node appears in its own seed list.
    pub(super) async fn join_former_peers(&self, node: &JoiningContext, join: impl AsyncFn(SocketAddr)) {
        let mut former_peer = node.former_peer.subscribe();
        let joins = async {
            for _ in 0..MAX_FORMER_PEERS {
                if former_peer.changed().await.is_err() {
                    return;
                }
                let Some(addr) = *former_peer.borrow_and_update() else { return };

                let view = node.core.view();
                let is_lone_seed = self.includes_local_node(&view) && !view.has_met_peers();
                if is_lone_seed && !view.local().state.is_gone() {
                    join(addr).await;
                }
            }
        };
        let _ = timeout(FORMER_PEER_PERIOD, joins).await;
    }

    fn includes_local_node(&self, view: &View) -> bool {
        let local_name = view.local().name();
        self.seed_names.borrow().iter().any(|name| **name == *local_name)
    }

    /// Calls `retry` repeatedly while none of the source's seeds is alive. For each outage, the calls stop
    /// after at most `RETRY_PERIOD`. `retry` must return true if it reached a seed.
    pub(super) async fn run(&self, core: &Core, mut rng: Xoshiro256PlusPlus, retry: impl AsyncFn() -> bool) {
        let mut views = core.view.follow();
        while views.until(|view| self.are_all_missing(view)).await.is_ok() {
            self.retry_during_outage(&mut views, &mut rng, &retry).await;

            // The retries may have stopped at a limit, so the outage must end before they start again.
            if views.until(|view| !self.are_all_missing(view)).await.is_err() {
                return;
            }
        }
    }

    /// Calls `retry` until a seed is alive again, or until the retries reach one of their limits.
    async fn retry_during_outage(
        &self,
        views: &mut Follower<View>,
        rng: &mut Xoshiro256PlusPlus,
        retry: &impl AsyncFn() -> bool,
    ) {
        let deadline = Instant::now() + RETRY_PERIOD;
        let mut next_retry = Instant::now() + self.first_delay(&views.see(), rng);
        let mut futile_exchanges = 0;

        while next_retry < deadline && futile_exchanges < MAX_FUTILE_EXCHANGES {
            tokio::select! {
                biased;
                _ = views.until(|view| !self.are_all_missing(view)) => return,
                () = sleep_until(next_retry) => {}
            }

            next_retry = Instant::now() + retry_interval(&views.see());
            // If the exchange makes the seed a member again, the next iteration returns, and the count is irrelevant.
            let has_reached_seed = retry().await;
            if has_reached_seed {
                futile_exchanges += 1;
            }
        }
    }
}

/// Returns the interval between this node's attempts to reconnect to a lost seed. The interval is 1 s for the
/// first three members in name order, 2 s for the fourth, 3 s for the fifth, and so on.
///
/// The cluster's total rate of attempts therefore grows only logarithmically with its size, and stays below
/// 10 per second. Every member takes part, because the first three may be configured with different seeds.
fn retry_interval(view: &View) -> Duration {
    let rank = view.rank(&view.local().id).unwrap_or(0);
    // The ranks 0, 1, 2, 3 and 4 give the multiples 1, 1, 1, 2 and 3.
    let multiple = rank.saturating_sub(1).max(1);
    RETRY_INTERVAL.saturating_mul(u32::try_from(multiple).unwrap_or(u32::MAX))
}
