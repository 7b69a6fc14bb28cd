//! Finds out which hosts respond, before this host removes itself from the host list in the lease store. Used
//! only in fenced placement.
//!
//! A host that does not respond would fetch nothing, and its slots would then wait until its lease has expired.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, Peer, PeerMessage};
use futures_util::future::join_all;

use crate::keyed::clock;
use crate::placement::hashing::HostId;
use crate::placement::offers::peer_of;

const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the result is used. It must outlast a lost race for the lease store.
const RESULT_LIFETIME: Duration = Duration::from_secs(1);

/// The progress of a round of pings to the other hosts.
#[derive(Default)]
pub(crate) enum Successors {
    #[default]
    Unknown,
    /// The pings are in flight.
    Asked,
    Known {
        unresponsive: Vec<HostId>,
        expires: Instant,
    },
}

impl Successors {
    /// Returns the hosts that should not get this host's slots, or `None` if that is not known now.
    pub(crate) fn unresponsive(&self, now: Instant) -> Option<Vec<HostId>> {
        match self {
            Self::Known { unresponsive, expires } if now < *expires => Some(unresponsive.clone()),
            _ => None,
        }
    }

    /// Sends `ping` to the `hosts`, unless they are being asked. The future's result must replace this value.
    pub(crate) fn ask<M: PeerMessage + Clone + Sync>(
        &mut self,
        node: &Cluster,
        hosts: BTreeSet<HostId>,
        ping: &M,
        deadline: Option<Instant>,
        now: Instant,
    ) -> Option<impl Future<Output = Self> + use<M>> {
        if matches!(self, Self::Asked) {
            return None;
        }
        *self = Self::Asked;

        let timeout = match deadline {
            Some(deadline) if now < deadline => PING_TIMEOUT.min(deadline - now),
            _ => PING_TIMEOUT,
        };
        let pings = hosts.into_iter().map(|host| {
            let peer = peer_of(node, &host);
            host_if_unresponsive(host, peer, ping.clone(), timeout)
        });
        let pings = join_all(pings);

        Some(async move {
            let unresponsive = pings.await.into_iter().flatten().collect();
            Self::Known { unresponsive, expires: clock::now() + RESULT_LIFETIME }
        })
    }
}

/// Pings a host, and returns its ID unless it responds. `peer` is `None` if the host's node is gone.
async fn host_if_unresponsive<M: PeerMessage + Sync>(
    host: HostId,
    peer: Option<Peer>,
    ping: M,
    timeout: Duration,
) -> Option<HostId> {
    let Some(peer) = peer else { return Some(host) };
    match peer.ask(&ping, timeout).await {
        Ok(_) => None,
        Err(_) => Some(host),
    }
}
