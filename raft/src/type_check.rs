//! Checks this node's state machine types against a voter's types before anything is sent to that voter.
//!
//! The types of a process never change, so each node instance is queried once and messages carry no schemas.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::lock;
use actix_memberlist::{AskError, NodeId, Peer};
use memberlist_protocol::util::text;
use tokio::time::timeout;

use crate::group::why_no_state;
use crate::messages::Describe;
use crate::schemas::{Part, Schemas};

/// The reason why messages cannot be sent to a voter.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TypeError {
    /// The schemas of the voter's types could not be fetched. A retry may succeed.
    #[error("{0}")]
    NoAnswer(String),
    #[error("{0}")]
    Incompatible(String),
}

/// The cached result of a type check against one peer instance. It lists the state machine types that are
/// compatible between that instance and this node.
struct Compatible {
    instance: NodeId,
    parts: Vec<Part>,
}

impl Compatible {
    fn covers(&self, peer: &Peer, parts: &[Part]) -> bool {
        self.instance == *peer.id() && parts.iter().all(|part| self.parts.contains(part))
    }
}

/// The cached type check for one voter. The mutex is held while the voter's schemas are being requested, so
/// concurrent senders share one request. The mutex is fair, so their messages stay in order.
type Entry = Arc<tokio::sync::Mutex<Option<Compatible>>>;

/// The types of this node's state machine, together with the cached result of comparing them with each
/// voter's types.
pub(crate) struct TypeCheck {
    pub(crate) schemas: Schemas,
    voters: Mutex<HashMap<String, Entry>>,
}

impl TypeCheck {
    pub(crate) fn new(schemas: Schemas) -> Self {
        Self { schemas, voters: Mutex::default() }
    }

    /// Checks that each state machine type listed in `parts` is compatible between this node and the voter on
    /// `peer`.
    pub(crate) async fn require(
        &self,
        peer: &Peer,
        parts: &[Part],
        within: Duration,
    ) -> Result<(), TypeError> {
        match timeout(within, self.check(peer, parts, within)).await {
            Ok(result) => result,
            Err(_) => Err(TypeError::NoAnswer(why_no_state(AskError::Timeout))),
        }
    }

    async fn check(&self, peer: &Peer, parts: &[Part], within: Duration) -> Result<(), TypeError> {
        let entry = self.entry(peer.name());
        let mut cached = entry.lock().await;
        if cached.as_ref().is_some_and(|cached| cached.covers(peer, parts)) {
            return Ok(());
        }

        // Boxed, because it is rare and would enlarge the future of every message.
        let response = Box::pin(peer.ask(&Describe, within)).await;
        let descriptions = response.map_err(|error| TypeError::NoAnswer(why_no_state(error)))?;
        let compare = |part: Part| match descriptions.get(part as usize) {
            Some(description) => self.schemas.check(part, description),
            None => Err("the voter has sent no schema".to_owned()),
        };

        // Cache the results for all types, so that a later check of other types needs no request.
        let compatible_parts = Part::ALL.into_iter().filter(|part| compare(*part).is_ok()).collect();
        *cached = Some(Compatible { instance: peer.id().clone(), parts: compatible_parts });

        // Only the types that the caller needs can make this check fail.
        for &part in parts {
            compare(part).map_err(|difference| incompatible(peer, part, &difference))?;
        }
        Ok(())
    }

    /// Discards the cached type check for a voter that may have stopped. The voter could be restarted with
    /// different types while its node keeps running.
    pub(crate) fn forget(&self, peer: &Peer) {
        self.voters().remove(peer.name());
    }

    fn entry(&self, name: &str) -> Entry {
        let mut voters = self.voters();
        // Try `get` first, because `entry` needs an allocated name.
        match voters.get(name) {
            Some(entry) => entry.clone(),
            None => voters.entry(name.to_owned()).or_default().clone(),
        }
    }

    fn voters(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        lock(&self.voters)
    }
}

fn incompatible(peer: &Peer, part: Part, difference: &str) -> TypeError {
    let voter = text::name(peer.name());
    TypeError::Incompatible(format!(
        "the {part} type of voter {voter} is incompatible with this node's: {difference} (written there, read here); \
         use the same type on both nodes"
    ))
}
