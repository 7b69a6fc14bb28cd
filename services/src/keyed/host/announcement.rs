//! A host's registry entries and handlers, and the watchdog that withdraws them when the host's thread hangs.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use actix_memberlist::Subscription;
use actix_memberlist::internal::lock;
use tokio::time::sleep;

use crate::keyed::hosts::{Hosting, Hosts};
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;

/// How long a host's thread may be blocked before the watchdog moves the host's keys to other hosts. Applies
/// only to best-effort placement.
///
/// A failover loses all actor states, and this mode has no lease that would force an early failover. The
/// timeout is therefore much longer than a typical lease.
pub(super) const HUNG_TIMEOUT_BY_VIEW: Duration = Duration::from_secs(30);

/// The number of consecutive watchdog checks that must find no heartbeat before a host's thread is considered
/// hung. The watchdog counts checks instead of reading a clock. A pause of the whole process therefore causes
/// only one missed check.
const CHECKS: u32 = 5;

pub(super) struct Entries {
    pub(super) _host: Registration,
    pub(super) _handlers: Vec<Subscription>,
    /// The registry entry that announces that the host is ready to own slots, or `None` while it is not
    /// ready.
    pub(super) offer: Option<Registration>,
}

pub(in crate::keyed) struct Presence {
    entries: Mutex<Option<Entries>>,
    has_heartbeat: AtomicBool,
    is_revoked: AtomicBool,
    has_hung: AtomicBool,
}

impl Presence {
    pub(super) fn new(entries: Entries) -> Arc<Self> {
        let (has_heartbeat, is_revoked, has_hung) = Default::default();
        Arc::new(Self { entries: Mutex::new(Some(entries)), has_heartbeat, is_revoked, has_hung })
    }

    /// Locks the host's registry entries and handlers. The guard contains `None` after `revoke` has been
    /// called.
    pub(super) fn entries(&self) -> MutexGuard<'_, Option<Entries>> {
        lock(&self.entries)
    }

    pub(super) fn heartbeat(&self) {
        self.has_heartbeat.store(true, Relaxed);
    }

    /// Removes the host's registry entries and message handlers. After this call the host's actors are never
    /// polled again, because peers assume that the host has released all its slots.
    pub(super) fn revoke(&self) {
        self.is_revoked.store(true, Relaxed);
        let entries = self.entries().take();
        drop(entries);
    }

    pub(in crate::keyed) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Relaxed)
    }

    pub(super) fn has_hung(&self) -> bool {
        self.has_hung.load(Relaxed)
    }
}

/// Watches the host's heartbeat, and removes the host from the registry if the host's thread hangs. In
/// best-effort placement, the host is removed only if another node can take over. Runs on the node's thread
/// until the host stops.
pub(super) async fn watchdog(
    presence: Weak<Presence>,
    inner: Arc<Inner>,
    name: Arc<str>,
    hosting: Hosting,
    limit: Duration,
    write_off_states: impl Fn() -> u64,
) {
    let mut missed = 0;
    loop {
        sleep(limit / CHECKS).await;
        let Some(presence) = presence.upgrade().filter(|presence| !presence.is_revoked()) else { return };
        missed = if presence.has_heartbeat.swap(false, Relaxed) { 0 } else { missed + 1 };
        if missed < CHECKS {
            continue;
        }
        let (node, name) = (inner.read().id.clone(), &*name);
        let has_successor = || {
            Hosts::read(&inner.read(), name, &[hosting]).offers.iter().any(|offer| offer.host.node() != node)
        };
        if hosting != Hosting::ByView || has_successor() {
            let states = write_off_states();
            presence.has_hung.store(true, Relaxed);
            presence.revoke();
            let node = node.name();
            tracing::error!(
                node,
                name,
                ?limit,
                states,
                "the thread of keyed actors or a job is blocked; moving them without their states"
            );
        } else if missed == CHECKS {
            tracing::error!(
                node = node.name(),
                name,
                ?limit,
                "the thread of keyed actors is blocked, and no other node hosts them"
            );
        }
    }
}
