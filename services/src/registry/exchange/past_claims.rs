//! Replication of ended claims.
//!
//! Nodes need the previous claim of a name to derive the priority number of the next claim. Ended claims also
//! let a reconnected node discover that a peer took over one of its names while it was disconnected.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal::now;
use actix_memberlist::{NodeId, PeerMessage};
use serde::{Deserialize, Serialize};

use super::{Exchange, REQUEST_TIMEOUT};
use crate::registry::claims::{ClaimKey, END_TIME_TOLERANCE, EndedClaim};

/// The approximate maximum size of the claims in one response, in bytes.
const MAX_PAGE_BYTES: usize = 32 << 10;

/// A request for a page of ended claims.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "PastClaims")]
#[peer_message(kind = "services.past_claims/1")]
pub(super) struct PullClaims {
    /// The pagination cursor. The page starts after this key, in the order of names and KINDs.
    after: Option<ClaimKey>,
    /// If set, the response includes only the claims that ended at most this many milliseconds ago.
    within: Option<u64>,
}

#[derive(Debug, Default, MessageResponse, Serialize, Deserialize)]
pub(super) struct PastClaims {
    claims: Vec<PastClaim>,
    more: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct PastClaim {
    name: Arc<str>,
    kind: Arc<str>,
    number: u64,
    died: bool,
    /// The time since the claim ended, in milliseconds.
    ago: u64,
}

impl Handler<PullClaims> for Exchange {
    type Result = PastClaims;
    fn handle(&mut self, m: PullClaims, _: &mut Context<Self>) -> PastClaims {
        let Some(inner) = self.inner.upgrade() else { return PastClaims::default() };
        let at = now();
        let since = m.within.and_then(|ms| at.checked_sub(Duration::from_millis(ms)));
        let (state, mut budget) = (inner.read(), MAX_PAGE_BYTES);
        let mut all = state.ended_claims.since(m.after.as_ref(), since).peekable();
        let mut claims = Vec::new();
        while budget > 0
            && let Some(((name, kind), ended)) = all.next()
        {
            let ago = at.saturating_duration_since(ended.at).as_millis() as u64;
            let EndedClaim { number, died, .. } = *ended;
            claims.push(PastClaim { name: name.clone(), kind: kind.clone(), number, died, ago });
            budget = budget.saturating_sub(name.len() + kind.len() + 32);
        }
        PastClaims { claims, more: all.peek().is_some() }
    }
}

impl Exchange {
    /// Fetches from a peer the claims that ended after `since`. If `since` is `None`, fetches all ended
    /// claims and then marks the local registry as complete.
    pub(super) fn pull_claims(&self, from: &NodeId, since: Option<Instant>, ctx: &mut Context<Self>) {
        let Some(inner) = self.inner.upgrade() else { return };
        let Some(peer) = inner.node.upgrade().and_then(|node| node.peer(from)) else { return };
        let within = since
            .map(|since| (now().saturating_duration_since(since) + END_TIME_TOLERANCE).as_millis() as u64);
        let pulled = async move {
            let mut after = None;
            loop {
                let page = peer
                    .ask(&PullClaims { after: after.take(), within }, REQUEST_TIMEOUT)
                    .await
                    .unwrap_or_default();
                after = page.claims.last().map(|claim| (claim.name.clone(), claim.kind.clone()));
                for PastClaim { name, kind, number, died, ago } in page.claims {
                    let at = now().checked_sub(Duration::from_millis(ago)).unwrap_or_else(now);
                    let ended = EndedClaim { number, node: None, at, died, unresponsive_since: None };
                    inner.learn_ended_claim((name, kind), ended);
                }
                if !page.more || after.is_none() {
                    return;
                }
            }
        };
        let is_first = since.is_none();
        ctx.spawn(pulled.into_actor(self).map(move |(), this, _| {
            if is_first {
                this.complete(true);
            }
        }));
    }
}
