//! Replication of ended claims.
//!
//! Nodes need the previous claim of a name to derive the priority number of the next claim. Ended claims also
//! let a reconnected node discover that a peer took over one of its names while it was disconnected.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal::now;
use actix_memberlist::{NodeId, Peer, PeerMessage};
use serde::{Deserialize, Serialize};

use super::{Exchange, REQUEST_TIMEOUT};
use crate::registry::claims::{ClaimKey, END_TIME_TOLERANCE, EndedClaim};
use crate::registry::shared::Registry;

/// The approximate maximum size of the claims in one response, in bytes.
const MAX_PAGE_BYTES: usize = 32 << 10;

/// The estimated size of one claim in a response, in bytes, excluding its strings.
const CLAIM_OVERHEAD: usize = 32;

/// A request for a page of ended claims.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "PastClaims")]
#[peer_message(library, kind = "services.past_claims/1")]
pub(super) struct PullClaims {
    /// The pagination cursor. The page starts after this key, in the order of names and KINDs.
    after: Option<ClaimKey>,
    /// If set, the response includes only the claims that ended at most this many milliseconds ago.
    within: Option<u64>,
}

#[derive(Debug, Default, MessageResponse, Serialize, Deserialize)]
pub(super) struct PastClaims {
    claims: Vec<PastClaim>,
    /// Whether another page follows.
    more: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct PastClaim {
    name: Arc<str>,
    kind: Arc<str>,
    /// The claim's priority number.
    number: u64,
    /// Whether the claim ended because its node died.
    died: bool,
    /// The time since the claim ended, in milliseconds.
    ago: u64,
}

impl Handler<PullClaims> for Exchange {
    type Result = PastClaims;
    fn handle(&mut self, request: PullClaims, _: &mut Context<Self>) -> PastClaims {
        let Some(registry) = self.registry.upgrade() else { return PastClaims::default() };
        let now = now();
        let since = request.within.and_then(|millis| now.checked_sub(Duration::from_millis(millis)));

        let state = registry.read();
        let mut remaining = state.ended_claims.since(request.after.as_ref(), since).peekable();
        let mut claims = Vec::new();
        let mut page_bytes = 0;
        while page_bytes < MAX_PAGE_BYTES
            && let Some(((name, kind), ended)) = remaining.next()
        {
            claims.push(PastClaim {
                name: name.clone(),
                kind: kind.clone(),
                number: ended.priority,
                died: ended.has_died,
                ago: now.saturating_duration_since(ended.ended_at).as_millis() as u64,
            });
            page_bytes += name.len() + kind.len() + CLAIM_OVERHEAD;
        }
        PastClaims { claims, more: remaining.peek().is_some() }
    }
}

impl Exchange {
    /// Fetches from a peer the claims that ended after `since`. If `since` is `None`, fetches all ended
    /// claims and then marks the local registry as complete.
    pub(super) fn pull_claims(&self, from: &NodeId, since: Option<Instant>, ctx: &mut Context<Self>) {
        let Some(registry) = self.registry.upgrade() else { return };
        let Some(peer) = registry.node.upgrade().and_then(|node| node.peer(from)) else { return };
        let max_age = since.map(|since| now().saturating_duration_since(since) + END_TIME_TOLERANCE);

        let fetch = fetch_claims(registry, peer, max_age).into_actor(self);
        ctx.spawn(fetch.map(move |(), this, _| {
            if since.is_none() {
                this.try_mark_complete();
            }
        }));
    }
}

/// Fetches and stores the claims that ended at most `max_age` ago, page by page. Stops if a request fails.
async fn fetch_claims(registry: Arc<Registry>, peer: Peer, max_age: Option<Duration>) {
    let within = max_age.map(|max_age| max_age.as_millis() as u64);
    let mut after = None;
    loop {
        let request = PullClaims { after, within };
        let Ok(page) = peer.ask(&request, REQUEST_TIMEOUT).await else { return };
        let Some(last) = page.claims.last() else { return };
        after = Some((last.name.clone(), last.kind.clone()));

        for PastClaim { name, kind, number: priority, died: has_died, ago } in page.claims {
            let ended_at = now().checked_sub(Duration::from_millis(ago)).unwrap_or_else(now);
            let ended = EndedClaim { priority, node: None, ended_at, has_died, unresponsive_since: None };
            registry.learn_ended_claim((name, kind), ended);
        }
        if !page.more {
            return;
        }
    }
}
