//! A host's registry entries and handlers, which the host shares with its watchdog.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::Subscription;
use actix_memberlist::internal::lock;

use crate::registry::registration::Registration;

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
    was_skipped: AtomicBool,
}

impl Presence {
    pub(super) fn new(entries: Entries) -> Arc<Self> {
        let (has_heartbeat, is_revoked, has_hung, was_skipped) = Default::default();
        Arc::new(Self {
            entries: Mutex::new(Some(entries)),
            has_heartbeat,
            is_revoked,
            has_hung,
            was_skipped,
        })
    }

    /// Locks the host's registry entries and handlers. The guard contains `None` after `revoke` has been
    /// called.
    pub(super) fn entries(&self) -> MutexGuard<'_, Option<Entries>> {
        lock(&self.entries)
    }

    pub(super) fn heartbeat(&self) {
        self.has_heartbeat.store(true, Relaxed);
    }

    /// Returns whether there was a heartbeat since the last call.
    pub(super) fn take_heartbeat(&self) -> bool {
        self.has_heartbeat.swap(false, Relaxed)
    }

    /// Withdraws the offer of a blocked host. The host publishes the offer again when its thread continues.
    pub(super) fn skip(&self) {
        self.was_skipped.store(true, Relaxed);
        let offer = self.entries().as_mut().and_then(|entries| entries.offer.take());
        drop(offer);
    }

    pub(super) fn is_skipped(&self) -> bool {
        self.was_skipped.load(Relaxed)
    }

    /// Ends the effect of [`skip`](Self::skip), and returns whether there was one.
    pub(super) fn take_skipped(&self) -> bool {
        self.was_skipped.swap(false, Relaxed)
    }

    pub(super) fn revoke_as_hung(&self) {
        self.has_hung.store(true, Relaxed);
        self.revoke();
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
