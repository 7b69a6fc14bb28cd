//! Keeps the links to the owners open, because connecting can take longer than a check may wait.

use std::time::Duration;

use actix_memberlist::Peer;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use super::Upkeep;
use crate::rate_limit::messages::{TRANSFER_TIMEOUT, Transfer};

/// A node closes a link after a minute without messages. This is also how long a broken link can stay closed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

impl Upkeep {
    /// Sends an empty transfer to each new owner immediately, and to all owners after each [`KEEPALIVE_INTERVAL`].
    /// Never returns, and needs no timer while no peer is a host.
    pub(super) async fn keep_links_open(&self) {
        let keepalive = Transfer::empty(self.state.settings.rules.limit);
        // The peers that have been contacted in this round.
        let mut contacted = Vec::new();
        let mut next_round = Instant::now() + KEEPALIVE_INTERVAL;
        loop {
            // The hosts are sorted, which allows the binary search.
            let peers: Vec<Peer> = self.state.owners().peers().cloned().collect();
            let due = peers.iter().filter(|peer| contacted.binary_search(peer.id()).is_err());
            join_all(due.map(|peer| peer.ask(&keepalive, TRANSFER_TIMEOUT))).await;
            contacted = peers.iter().map(|peer| peer.id().clone()).collect();

            tokio::select! {
                biased;
                () = sleep_until(next_round), if !peers.is_empty() => {
                    contacted.clear();
                    next_round = Instant::now() + KEEPALIVE_INTERVAL;
                }
                () = self.needs_links.notified() => {}
            }
        }
    }
}
