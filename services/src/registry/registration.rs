//! Registrations of local actors.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::internal::{now, update_registry_metrics};
use actix_memberlist::{Cluster, Stopped, Subscription};

use super::claims::ClaimKey;
use super::entry::{Ended, Entry, MAX_NAME, Record, Role, check_name};
use super::error::ServicesError;
use super::inner::Inner;
use super::replica::Change;
use super::state::{IsConnected, LocalActor, OwnClaim, RegistrationState, ServeClaim, State};

/// A guard that keeps an actor registered. Dropping it ends the registration, unless it is
/// [detached](Registration::detach). The actor still receives the messages that the node has accepted for it. Only an
/// actor that loses its claim does not.
///
/// If the actor owns this guard, the registration ends as soon as the actor stops. Otherwise the registration
/// ends within half a second after the actor stops.
///
/// The registry holds an address of the actor, so the actor keeps running even when all other addresses are
/// dropped.
#[must_use = "a registration ends when it is dropped, even by `let _ =`; keep it in a variable, or call \
    `.detach()`"]
pub struct Registration {
    pub(crate) services: Option<Arc<Inner>>,
    pub(crate) entry: Arc<Entry>,
    pub(crate) held: Arc<RegistrationState>,
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registration").field(&self.entry).finish()
    }
}

impl Registration {
    /// Registers a local actor. `serve` must install the message handler for the new registration number. It
    /// is called before any peer learns that number.
    pub(crate) fn enter(
        inner: &Arc<Inner>,
        record: Record,
        is_connected: Arc<IsConnected>,
        on_end: Option<Box<dyn FnOnce() + Send + Sync>>,
        serve: impl FnOnce(&Cluster, u64) -> Result<Option<Subscription>, Stopped>,
    ) -> Result<Self, ServicesError> {
        let mut own = LocalActor::new(is_connected);
        own.on_end = on_end;
        Self::enter_own(inner, record, own, |_, _, _| Ok(()), serve)
    }

    /// Registers a local actor as the exclusive owner of a name.
    pub(crate) fn claim(
        inner: &Arc<Inner>,
        (name, kind): ClaimKey,
        is_connected: Arc<IsConnected>,
        needs_majority: bool,
        serve: Arc<ServeClaim>,
    ) -> Result<Self, ServicesError> {
        inner.withdraw_stopped_claim(&name, &kind);
        let record = Record { name, kind, label: None, role: Role::Claim(u64::MAX) };
        let number_it = |state: &State, record: &mut Record, own: &mut LocalActor| {
            let key = (record.name.clone(), record.kind.clone());
            if let Some(other) = state.holder(&key) {
                return Err(ServicesError::Taken(other.clone()));
            }
            if !*inner.complete.borrow() || !state.registry.shows_all_members() {
                return Err(ServicesError::NotReady);
            }
            if needs_majority && !state.reachability.has_majority() {
                return Err(ServicesError::NoMajority);
            }
            let (number, minority_number) =
                state.reachability.number(inner.started, state.ended_claims.get(&key));
            record.role = Role::Claim(number);
            own.claim = Some(OwnClaim { made: now(), minority_number, needs_majority, serve: serve.clone() });
            Ok(())
        };
        Self::enter_own(inner, record, LocalActor::new(is_connected), number_it, |node, number| {
            serve(node, number)
        })
    }

    fn enter_own(
        inner: &Arc<Inner>,
        mut record: Record,
        mut own: LocalActor,
        complete: impl FnOnce(&State, &mut Record, &mut LocalActor) -> Result<(), ServicesError>,
        serve: impl FnOnce(&Cluster, u64) -> Result<Option<Subscription>, Stopped>,
    ) -> Result<Self, ServicesError> {
        let held = own.held.clone();
        check_name(&record.name).map_err(|why| ServicesError::text(&record.name, why))?;
        if let Some(label) = record.label.as_deref().filter(|label| label.len() > MAX_NAME) {
            return Err(ServicesError::text(label, "it is longer than 255 bytes"));
        }
        if !(own.is_connected)() {
            return Err(ServicesError::ActorStopped);
        }
        let node = inner.node.upgrade().ok_or(Stopped)?;
        // On an early return, the lock is released before `own` is dropped, because dropping `own` runs
        // application code.
        let mut state = inner.write();
        if state.closed {
            return Err(Stopped.into());
        }
        let registry = &state.registry;
        if !registry.has_capacity_for(&record) {
            update_registry_metrics(&node, |metrics| metrics.refused += 1);
            let (entries, bytes, max) = (registry.len(), registry.bytes(), registry.max_bytes);
            return Err(ServicesError::Full { entries, bytes, max });
        }
        complete(&state, &mut record, &mut own)?;
        let number = registry.version(&state.id) + 1;
        own.serving = serve(&node, number)?;
        held.number.store(number, Relaxed);
        state.own.insert(number, own);
        let removed = state.change_own(Change::Up(record));
        let entry = state.registry.get(&state.id, number).cloned();
        inner.finish(state, removed);
        let entry = entry.ok_or(Stopped)?;
        Ok(Self { services: Some(inner.clone()), entry, held })
    }

    /// Returns the current registration number. The number changes when a claim is re-registered after a
    /// partition is detected.
    pub(crate) fn number(&self) -> u64 {
        self.held.number.load(Relaxed)
    }

    /// Returns the actor's registry entry, as peers see it.
    pub fn entry(&self) -> Arc<Entry> {
        let entry = self.services.as_ref().and_then(|inner| {
            let state = inner.read();
            state.registry.get(&state.id, self.number()).cloned()
        });
        entry.unwrap_or_else(|| self.entry.clone())
    }

    /// Keeps the registration for as long as the node and the actor run.
    pub fn detach(mut self) {
        self.services = None;
    }

    /// Waits until the registration ends, and returns the reason. [`Ended::Replaced`] means that another
    /// actor's claim to the name has won.
    pub fn ended(&self) -> impl Future<Output = Ended> + Send + use<> {
        self.held.ended()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(inner) = self.services.take() {
            inner.end(self.number(), Ended::Stopped);
        }
    }
}
