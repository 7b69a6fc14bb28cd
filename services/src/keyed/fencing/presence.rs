//! A host's registry entries and handlers, which the host shares with its watchdog. The watchdog runs on another
//! thread, and can therefore remove them while the host's thread is blocked.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::Subscription;
use actix_memberlist::internal::lock;

use crate::registry::registration::Registration;

/// The guards that make a host visible to its peers. Dropping a guard removes its entry or handler.
pub(crate) struct Entries {
    pub(crate) _host: Registration,
    pub(crate) _handlers: Vec<Subscription>,
    /// The registry entry that announces that the host is ready to own slots, or `None` while it is not
    /// ready.
    pub(crate) offer: Option<Registration>,
}

pub(crate) struct Presence {
    entries: Mutex<Option<Entries>>,
    has_heartbeat: AtomicBool,
    is_revoked: AtomicBool,
    /// Whether the watchdog has revoked the entries.
    has_hung: AtomicBool,
    /// Whether the watchdog has withdrawn the offer, so that leaving hosts skip this host as their successor.
    is_offer_withdrawn: AtomicBool,
}

impl Presence {
    pub(crate) fn new(entries: Entries) -> Arc<Self> {
        Arc::new(Self {
            entries: Mutex::new(Some(entries)),
            has_heartbeat: AtomicBool::new(false),
            is_revoked: AtomicBool::new(false),
            has_hung: AtomicBool::new(false),
            is_offer_withdrawn: AtomicBool::new(false),
        })
    }

    /// Locks the host's registry entries and handlers. The guard contains `None` after `revoke` has been
    /// called.
    pub(crate) fn entries(&self) -> MutexGuard<'_, Option<Entries>> {
        lock(&self.entries)
    }

    pub(crate) fn heartbeat(&self) {
        self.has_heartbeat.store(true, Relaxed);
    }

    /// Returns whether there was a heartbeat since the last call.
    pub(crate) fn take_heartbeat(&self) -> bool {
        self.has_heartbeat.swap(false, Relaxed)
    }

    /// Withdraws the offer of a blocked host. The host publishes the offer again when its thread continues.
    pub(crate) fn withdraw_offer(&self) {
        self.is_offer_withdrawn.store(true, Relaxed);
        let offer = self.entries().as_mut().and_then(|entries| entries.offer.take());
        // The lock is released before the offer is dropped.
        drop(offer);
    }

    pub(crate) fn is_offer_withdrawn(&self) -> bool {
        self.is_offer_withdrawn.load(Relaxed)
    }

    /// Clears the flag that [`withdraw_offer`](Self::withdraw_offer) sets, and returns whether it was set.
    pub(crate) fn take_offer_withdrawn(&self) -> bool {
        self.is_offer_withdrawn.swap(false, Relaxed)
    }

    pub(crate) fn revoke_as_hung(&self) {
        self.has_hung.store(true, Relaxed);
        self.revoke();
    }

    /// Removes the host's registry entries and message handlers. After this call the host's actors are never
    /// polled again, because peers assume that the host has released all its slots.
    pub(crate) fn revoke(&self) {
        self.is_revoked.store(true, Relaxed);
        let entries = self.entries().take();
        // The lock is released before the entries are dropped.
        drop(entries);
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Relaxed)
    }

    pub(crate) fn has_hung(&self) -> bool {
        self.has_hung.load(Relaxed)
    }
}
