//! The copies of the states that `keep_state` protects.
//!
//! Each hosting node has one [`Store`] for each name, so that the states survive a crash or a deploy. This *store* is
//! unrelated to the lease store. It holds copies of the slots that the node owns, and backups of slots that other nodes
//! own. A store responds on the node's thread, and outlives restarts of its host.
//!
//! ```text
//!  actor      owner's store       backup's store      other stores      new owner
//!    │── change ──►│                    │                   │               │
//!    │             │── Apply ──────────►│                   │               │
//!    │   response ◄│◄── Stored ─────────│                   │               │
//!    ╳             ╳  crash or handoff  │◄── Claim: epoch ──┼◄──────────────│
//!                                       │── history, states ┼──────────────►│ opens the slot
//!                                       │◄── Replace ───────┼───────────────│
//!                                       │                   │◄── Retire ────│
//! ```
//!
//! - An *epoch* is one period of ownership of a slot. Its *writer* is the owner's store.
//! - The *history* of a copy lists the changes that it includes from each epoch. One history *covers* another if it
//!   includes all of the other's changes.
//! - Before a new owner opens a slot, it *recovers* the slot's latest states: it sends a *claim* with a higher epoch to
//!   each store, which responds with a description of its copy.
//! - A store *promises* the highest epoch that it has seen, and refuses all lower epochs from then on.
//! - A change is *acknowledged* once a backup has confirmed it. Responses are held until then.
//! - Once a new backup is complete, the owner *retires* the copies on all other stores, which then drop them.
//!
//! The placement and the handoff decide who may run a slot's actors. This module decides only which states
//! the actors start from. It keeps three rules:
//!
//! - A response leaves only when two stores have every change that the response could reveal.
//! - A store that has responded to a claim refuses older epochs, so a former owner can acknowledge nothing more.
//! - A store gives up a copy only for one whose history covers it.
//!
//! A store also outlives the loss of a lease.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use self::evacuation::Evacuation;
use self::replication::Replication;
use self::sampling::Sampling;
use self::server::{StoreServer, publish};
use self::takeovers::Takeovers;
use crate::placement::hashing::HostId;
use crate::placement::offers::Hosts;
use crate::placement::stores::closing_store_record;
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;

mod client;
pub(super) mod confirmations;
pub(super) mod copy;
pub(super) mod deletion;
pub(super) mod evacuation;
pub(super) mod history;
mod merge;
pub(super) mod messages;
pub(super) mod recovery;
pub(super) mod replication;
pub(super) mod sampling;
pub(super) mod server;
pub(super) mod store;
pub(super) mod takeovers;

/// The part of a host that protects kept states.
pub(crate) struct Backups {
    pub(crate) server: Rc<StoreServer>,
    pub(crate) replication: Replication,
    pub(crate) takeovers: Takeovers,
    pub(crate) sampling: Sampling,
    /// Set while the host is leaving.
    pub(crate) evacuation: Option<Evacuation>,
    /// The registry entry that asks other hosts to move their backups away from this node.
    closing_entry: Option<Registration>,
}

impl Backups {
    pub(crate) fn new(server: Rc<StoreServer>) -> Self {
        Self {
            server,
            replication: Replication::default(),
            takeovers: Takeovers::default(),
            sampling: Sampling::default(),
            evacuation: None,
            closing_entry: None,
        }
    }

    /// Publishes or withdraws the registry entry that marks the local store as closing.
    pub(crate) fn set_closing(&mut self, is_closing: bool, registry: &Arc<Registry>, name: &Arc<str>) {
        if !is_closing {
            self.closing_entry = None;
            self.evacuation = None;
            return;
        }
        if self.closing_entry.is_some() {
            return;
        }

        // The evacuation begins after the first call of a leave, so a retry of `publish` does not repeat the pings.
        if self.evacuation.is_none() {
            self.replication.ping_all();
        }
        // Without the entry, the leave only takes longer.
        self.closing_entry = publish(registry, closing_store_record(name)).ok();
    }

    pub(crate) fn follow_hosts(&mut self, hosts: &Hosts, local_host: &HostId, now: Instant) {
        let mut store = self.server.store.lock();
        store.follow_lifetimes(&hosts.stores, now);
        self.replication.follow_hosts(&mut store, hosts, local_host, self.server.profile.machine, now);
    }
}
