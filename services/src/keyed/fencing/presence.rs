//! A host's registry entries and handlers, which the host shares with its watchdog.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::Subscription;
use actix_memberlist::internal::lock;

use crate::registry::registration::Registration;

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
    has_hung: AtomicBool,
    was_skipped: AtomicBool,
}

impl Presence {
    pub(crate) fn new(entries: Entries) -> Arc<Self> {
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
    pub(crate) fn skip(&self) {
        self.was_skipped.store(true, Relaxed);
        let offer = self.entries().as_mut().and_then(|entries| entries.offer.take());
        drop(offer);
    }

    pub(crate) fn is_skipped(&self) -> bool {
        self.was_skipped.load(Relaxed)
    }

    /// Ends the effect of [`skip`](Self::skip), and returns whether there was one.
    pub(crate) fn take_skipped(&self) -> bool {
        self.was_skipped.swap(false, Relaxed)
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
        drop(entries);
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Relaxed)
    }

    pub(crate) fn has_hung(&self) -> bool {
        self.has_hung.load(Relaxed)
    }
}
