//! Finds out which hosts respond, before this host removes itself from the host list in the lease store. Used
//! only in fenced placement.
//!
//! A listed host may have opened a slot even if it never responded. States that were handed to such a host
//! would therefore count as outdated, and be dropped.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::Cluster;
use futures_util::future::join_all;

use super::leaving::Leaving;
use super::{Host, Source};
use crate::keyed::clock;
use crate::keyed::handoff::messages::Release;
use crate::placement::hashing::HostId;
use crate::placement::offers::peer_of;

const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the result is used. It must outlast a lost race for the lease store.
const RESULT_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) enum Successors {
    #[default]
    Unknown,
    Asked,
    Known {
        unresponsive: Vec<HostId>,
        expires: Instant,
    },
}

impl Host {
    /// Returns the hosts that should not get this host's slots, or `None` while the hosts are being asked.
    pub(super) fn unresponsive_hosts(
        &mut self,
        node: &Cluster,
        now: Instant,
        ctx: &mut Context<Self>,
    ) -> Option<Vec<HostId>> {
        let (me, Source::Lease(by_lease)) = (&self.slots.me, &mut self.source) else { return None };
        if !self.settings.state_types.has_state() || !by_lease.lease.placement.lists(me) {
            return Some(Vec::new());
        }
        match &by_lease.successors {
            Successors::Asked => return None,
            Successors::Known { unresponsive, expires } if now < *expires => {
                return Some(unresponsive.clone());
            }
            Successors::Known { .. } | Successors::Unknown => by_lease.successors = Successors::Asked,
        }
        let deadline =
            self.leaving.as_ref().and_then(Leaving::ping_deadline).filter(|deadline| now < *deadline);
        let within = deadline.map_or(PING_TIMEOUT, |deadline| PING_TIMEOUT.min(deadline - now));
        let offers = by_lease.lease.placement.listed().chain(&self.hosts.offers);
        let mut others: Vec<_> = offers.map(|offer| offer.host.clone()).filter(|host| host != me).collect();
        others.sort();
        others.dedup();
        // All versions answer a request for no slots, on the thread of their actors.
        let ping = Release { from: me.clone(), number: 0, slots: Vec::new(), max_bytes: 0 };
        let silent_hosts = join_all(others.into_iter().map(|host| {
            let (peer, ping) = (peer_of(node, &host), ping.clone());
            async move {
                match peer {
                    Some(peer) if peer.ask(&ping, within).await.is_ok() => None,
                    _ => Some(host),
                }
            }
        }));
        ctx.spawn(silent_hosts.into_actor(self).map(|silent_hosts, host, ctx| {
            if let Source::Lease(by_lease) = &mut host.source {
                let unresponsive = silent_hosts.into_iter().flatten().collect();
                by_lease.successors =
                    Successors::Known { unresponsive, expires: clock::now() + RESULT_LIFETIME };
            }
            host.advance(ctx);
        }));
        None
    }
}
