//! Finds out which hosts respond, before this host removes itself from the host list in the lease store. Used
//! only in fenced placement.
//!
//! A listed host may have opened a slot even if it never responded. States that were handed to such a host
//! would therefore count as outdated, and be dropped.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, PeerMessage};
use futures_util::future::join_all;

use crate::keyed::clock;
use crate::placement::hashing::HostId;
use crate::placement::offers::peer_of;

const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the result is used. It must outlast a lost race for the lease store.
const RESULT_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) enum Successors {
    #[default]
    Unknown,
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
        if matches!(std::mem::replace(self, Self::Asked), Self::Asked) {
            return None;
        }

        let deadline = deadline.filter(|deadline| now < *deadline);
        let within = deadline.map_or(PING_TIMEOUT, |deadline| PING_TIMEOUT.min(deadline - now));
        let silent_hosts = join_all(hosts.into_iter().map(|host| {
            let peer = peer_of(node, &host);
            let ping = ping.clone();
            async move {
                match peer {
                    Some(peer) if peer.ask(&ping, within).await.is_ok() => None,
                    _ => Some(host),
                }
            }
        }));
        Some(async move {
            let unresponsive = silent_hosts.await.into_iter().flatten().collect();
            Self::Known { unresponsive, expires: clock::now() + RESULT_LIFETIME }
        })
    }
}
