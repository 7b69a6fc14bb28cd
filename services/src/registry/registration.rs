//! Adds local actors to the registry, and defines the guard that keeps them registered.
//!
//! Each registration gets a number that is unique on this node. Peers address their messages to that number.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::internal::{now, update_registry_metrics};
use actix_memberlist::{Cluster, Stopped, Subscription};

use super::claims::ClaimKey;
use super::entry::{Ended, Entry, MAX_NAME, Record, Role, check_name};
use super::error::ServicesError;
use super::registration_state::RegistrationState;
use super::replica::Change;
use super::shared::Registry;
use super::state::{IsConnected, LocalActor, LocalClaim, ServeClaim, State};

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
    /// `None` once the registration is detached.
    pub(crate) services: Option<Arc<Registry>>,
    /// The entry that was created at registration. The registry may since have replaced it.
    pub(crate) entry: Arc<Entry>,
    pub(crate) state: Arc<RegistrationState>,
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registration").field(&self.entry).finish()
    }
}

impl Registration {
    /// Registers a local actor. `serve` must install the message handler for the new registration number. It
    /// is called before any peer learns that number.
    pub(crate) fn register_shared(
        registry: &Arc<Registry>,
        record: Record,
        is_connected: Arc<IsConnected>,
        on_end: Option<Box<dyn FnOnce() + Send + Sync>>,
        serve: impl FnOnce(&Cluster, u64) -> Result<Option<Subscription>, Stopped>,
    ) -> Result<Self, ServicesError> {
        let mut actor = LocalActor::new(is_connected);
        actor.on_end = on_end;
        Self::register(registry, record, actor, Ownership::Shared, serve)
    }

    /// Registers a local actor as the exclusive owner of a name.
    pub(crate) fn claim(
        registry: &Arc<Registry>,
        (name, kind): ClaimKey,
        is_connected: Arc<IsConnected>,
        needs_majority: bool,
        serve: Arc<ServeClaim>,
    ) -> Result<Self, ServicesError> {
        // A local predecessor that has just stopped must not make the name look taken.
        registry.withdraw_stopped_claim(&name, &kind);

        // `prepare_claim` replaces this priority number.
        let record = Record { name, kind, label: None, role: Role::Claim(u64::MAX) };
        let actor = LocalActor::new(is_connected);
        let ownership = Ownership::Exclusive { needs_majority, serve: &serve };
        Self::register(registry, record, actor, ownership, &*serve)
    }

    /// Checks that the entry is allowed, installs the actor's handler with `serve`, and adds the entry.
    fn register(
        registry: &Arc<Registry>,
        mut record: Record,
        mut actor: LocalActor,
        ownership: Ownership<'_>,
        serve: impl FnOnce(&Cluster, u64) -> Result<Option<Subscription>, Stopped>,
    ) -> Result<Self, ServicesError> {
        check_strings(&record)?;
        if !(actor.is_connected)() {
            return Err(ServicesError::ActorStopped);
        }
        let node = registry.node.upgrade().ok_or(Stopped)?;

        // On an early return, the lock is released before `actor` is dropped, because dropping `actor` runs
        // application code.
        let mut state = registry.write();
        if state.is_closed {
            return Err(Stopped.into());
        }
        check_capacity(&node, &state, &record)?;
        if let Ownership::Exclusive { needs_majority, serve } = ownership {
            actor.claim = Some(prepare_claim(registry, &state, &mut record, needs_majority, serve)?);
        }

        // The registration number is the version of the `Change::Up` below.
        let number = state.table.version(&state.id) + 1;
        actor.handler = serve(&node, number)?;
        let registration = actor.registration.clone();
        registration.number.store(number, Relaxed);
        state.local_actors.insert(number, actor);

        let removed = state.change_local(Change::Up(record));
        let entry = state.table.get(&state.id, number).cloned();
        registry.finish_change(state, removed);

        let entry = entry.ok_or(Stopped)?;
        Ok(Self { services: Some(registry.clone()), entry, state: registration })
    }

    /// Returns the current registration number. The number changes when a claim is re-registered after a
    /// partition is detected.
    pub(crate) fn number(&self) -> u64 {
        self.state.number.load(Relaxed)
    }

    /// Returns the actor's registry entry, as peers see it.
    pub fn entry(&self) -> Arc<Entry> {
        let Some(registry) = &self.services else { return self.entry.clone() };
        let state = registry.read();
        let current = state.table.get(&state.id, self.number());
        current.unwrap_or(&self.entry).clone()
    }

    /// Keeps the registration for as long as the node and the actor run.
    pub fn detach(mut self) {
        self.services = None;
    }

    /// Waits until the registration ends, and returns the reason. [`Ended::Replaced`] means that another
    /// actor gets the name.
    ///
    /// While you await this future, a claim from [`stand_by`](crate::Services::stand_by) can move to a better replica.
    pub fn ended(&self) -> impl Future<Output = Ended> + Send + use<> {
        self.state.clone().report_end()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(registry) = self.services.take() {
            registry.end(self.number(), Ended::Stopped);
        }
    }
}

/// Whether other actors may use the name of a new registration too.
enum Ownership<'a> {
    Shared,
    /// The claim keeps `serve`, because a partition may force it to register again under a new number.
    Exclusive {
        needs_majority: bool,
        serve: &'a Arc<ServeClaim>,
    },
}

/// Checks the name and the label of a new entry.
fn check_strings(record: &Record) -> Result<(), ServicesError> {
    check_name(&record.name).map_err(|reason| ServicesError::text(&record.name, reason))?;
    if let Some(label) = &record.label
        && label.len() > MAX_NAME
    {
        return Err(ServicesError::text(label, "it is longer than 255 bytes"));
    }
    Ok(())
}

/// Checks that a new entry fits into the registry, and counts a refusal in the metrics.
fn check_capacity(node: &Cluster, state: &State, record: &Record) -> Result<(), ServicesError> {
    let table = &state.table;
    if table.has_capacity_for(record) {
        return Ok(());
    }
    update_registry_metrics(node, |metrics| metrics.refused += 1);
    Err(ServicesError::Full { entries: table.len(), bytes: table.bytes(), max: table.max_bytes })
}

/// Checks that this node may claim the name of `record` now, and stores the claim's priority number in `record`.
fn prepare_claim(
    registry: &Registry,
    state: &State,
    record: &mut Record,
    needs_majority: bool,
    serve: &Arc<ServeClaim>,
) -> Result<LocalClaim, ServicesError> {
    let key = (record.name.clone(), record.kind.clone());
    if let Some(holder) = state.holder(&key) {
        return Err(ServicesError::Taken(holder.clone()));
    }
    // Until the entries of all members have arrived and are visible, the name may only appear to be free.
    if !*registry.is_complete.borrow() || !state.table.shows_all_members() {
        return Err(ServicesError::NotReady);
    }
    if needs_majority && !state.reachability.has_majority() {
        return Err(ServicesError::NoMajority);
    }

    let previous_claim = state.ended_claims.get(&key);
    let priorities = state.reachability.priorities(registry.start_time, previous_claim);
    record.role = Role::Claim(priorities.initial);
    Ok(LocalClaim {
        claimed_at: now(),
        minority_priority: priorities.minority,
        needs_majority,
        serve: serve.clone(),
    })
}
