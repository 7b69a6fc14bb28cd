//! The states that the application shares with its peers in every push/pull.
//!
//! The application registers one actor for each state, under a key. Delegates asks these actors to export their
//! states for a peer, and passes the peer's states to them for merging. A typed state travels with a *schema*, a
//! description of its type, so that a node can refuse a state whose type has different fields.
//!
//! A wire protocol without keyed states carries only one state, which belongs to the first registered actor.

use std::mem;
use std::sync::atomic::Ordering::Relaxed;

use actix::Recipient;
use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::{WireError, shared_state};

use super::{Delegates, requests};
use crate::context::NodeShared;
use crate::context::actor_messages::SharedStateRegistration;
use crate::membership::context::MembershipContext;
use crate::metrics::DropReason;
use crate::public_types::{Export, Merge, NodeEvent};
use crate::runtime::{Core, LogLine, ResponseSender, Subject, join_all, log, logs};

/// The reserved shared-state key under which schemas are sent during a push/pull. Its value is a map with one
/// entry per typed shared state. Each entry contains the state's key and the state's schema.
pub(crate) const SCHEMAS: &str = "memberlist.schemas/1";

/// The schemas may use `max_state_size` divided by this number.
const SCHEMAS_SIZE_DIVISOR: usize = 8;

/// The key of a shared state, and the actor that exports the state.
type Exporter = (&'static str, Recipient<Export>);

/// The key of a shared state, and the bytes that its actor has exported.
type ExportedState = (&'static str, Bytes);

/// The shared states of a peer and their schemas, each with its key.
struct ReceivedStates {
    states: Vec<(String, Bytes)>,
    schemas: Vec<(String, Bytes)>,
}

impl Delegates {
    /// Registers an application actor whose state is shared with peers. Also requests a
    /// [catch-up](Self::catch_up_on_shared_states).
    pub(super) fn add_shared_state(&self, mut registration: SharedStateRegistration) {
        let pump = registration.pump.take();

        let mut state = self.state.borrow_mut();
        state.shared_states.push(registration);
        self.node.shared_state_count.store(state.shared_states.len(), Relaxed);
        state.needs_catch_up = true;
        drop(state);

        if let Some(pump) = pump {
            self.node.local.spawn_pump(pump);
        }
    }

    /// Removes the actor that shares its state under `key`, because another actor replaces it. Also removes the
    /// registrations whose queues have been closed.
    pub(super) fn remove_shared_state(&self, key: &str) {
        let registrations = &mut self.state.borrow_mut().shared_states;
        registrations.retain(|registration| !registration.merges.is_closed());

        if registrations.iter().any(|registration| registration.key == key) {
            registrations.retain(|registration| registration.key != key);
            tracing::info!(key, "replacing the actor that previously shared this state");
        }
    }

    /// Collects all shared states from the application, and responds with their encoding.
    pub(super) fn export_states(&self, is_join: bool, responder: ResponseSender<Bytes>) {
        let exporters = self.exporters();
        if exporters.is_empty() {
            let _ = responder.send(Bytes::new());
            return;
        }

        let node = self.node.clone();
        let state = self.state.clone();
        self.node.local.spawn("question", async move {
            let exported = collect_states(&node.core, exporters, is_join).await;
            let bytes = encode_states(&node, exported, &mut state.borrow_mut().shared_states);
            let _ = responder.send(bytes);
        });
    }

    fn exporters(&self) -> Vec<Exporter> {
        let registrations = &self.state.borrow().shared_states;
        let mut exporters: Vec<_> = registrations
            .iter()
            .map(|registration| (registration.key, registration.export.clone()))
            .collect();

        if !self.node.core.config.wire.has_keyed_states() {
            exporters.truncate(1);
        }
        exporters
    }

    /// Passes the shared states received from a peer to local actors. Each state goes to the actor that is
    /// registered under the state's key.
    pub(super) fn merge_states(&self, from: &NodeId, is_join: bool, encoded: Bytes) {
        let registrations = &self.state.borrow().shared_states;
        if !self.node.core.config.wire.has_keyed_states() {
            if let Some(registration) = registrations.first() {
                self.note_holder(registration, from);
                self.queue_merge(registration, from, is_join, encoded);
            }
            return;
        }

        let ReceivedStates { states, schemas } = match decode_states(encoded) {
            Ok(received) => received,
            Err(error) => {
                self.node.core.counters.count_drop(error);
                return;
            }
        };

        for (key, bytes) in states {
            let Some(registration) = registrations.iter().find(|registration| registration.key == key) else {
                self.node.core.counters.count_drop(DropReason::Unshared);
                continue;
            };

            // An untyped state has no schema.
            let schema = schemas.iter().find(|(schema_key, _)| *schema_key == key);
            let is_compatible = match schema {
                Some((_, schema)) => self.check_schema(registration, from, schema),
                None => true,
            };
            self.note_holder(registration, from);
            if is_compatible {
                self.queue_merge(registration, from, is_join, bytes);
            }
        }
    }

    fn note_holder(&self, registration: &SharedStateRegistration, from: &NodeId) {
        if let Some(holders) = &registration.holders {
            // The actor of a typed state corrects this record once it has decoded the copy.
            let is_readable = registration.state_type.is_none();
            holders.note(from, is_readable, &self.node.core.view.borrow());
        }
    }

    /// Returns whether a peer's state with the given `schema` is compatible with the locally registered type.
    /// A mismatch is counted and logged.
    fn check_schema(&self, registration: &SharedStateRegistration, from: &NodeId, schema: &[u8]) -> bool {
        let Some(local_type) = &registration.state_type else { return true };
        let Err(mismatch) = local_type.check_written_as(schema) else { return true };

        self.node.core.counters.count_drop(DropReason::Undecodable);
        let subject = Subject::Messages(registration.key, from.shared_name().clone());
        log!(
            self.node.core,
            LogLine::TypesDiffer.of(subject),
            warn,
            key = registration.key,
            from = %logs::node(from),
            why = %logs::text(mismatch),
            "shared value refused: its type has different fields; restore the type, or give it a new KEY"
        );
        false
    }

    /// Queues a shared state received from a peer for the application actor that merges it.
    fn queue_merge(
        &self,
        registration: &SharedStateRegistration,
        from: &NodeId,
        is_join: bool,
        state: Bytes,
    ) {
        let len = state.len();
        let merge = Merge { from: from.clone(), joining: is_join, state };
        let had_room = registration.merges.push(merge, len);
        if !had_room {
            self.node.core.counters.count_drop(DropReason::HandlerBusy);
        }
    }
}

/// Asks all exporters concurrently. Omits the states that are empty, or whose actors do not respond.
async fn collect_states(core: &Core, exporters: Vec<Exporter>, is_join: bool) -> Vec<ExportedState> {
    let requests = exporters.into_iter().map(|(key, recipient)| async move {
        let description = format_args!("Export of {key:?}");
        let response = requests::ask(core, description, &recipient, Export { joining: is_join }).await;
        (key, response.unwrap_or_default())
    });

    let mut states = join_all(requests).await;
    states.retain(|(_, bytes)| !bytes.is_empty());
    states
}

/// Encodes as many states as the size limit allows, and reports the states that are left out.
fn encode_states(
    node: &MembershipContext,
    states: Vec<ExportedState>,
    registrations: &mut [SharedStateRegistration],
) -> Bytes {
    let max = node.shared.max_shares();
    let sizes: Vec<_> = states.iter().map(|(key, bytes)| (*key, bytes.len())).collect();

    let wire = node.core.config.wire;
    let (mut encoded, left_out_keys) = wire.encode_shared(states, max);

    // The schemas need a key of their own.
    if wire.has_keyed_states() && sizes.len() - left_out_keys.len() < shared_state::MAX_KEYS {
        encoded = append_schemas(&node.shared, encoded, registrations);
    }

    report_left_out(node, registrations, sizes, &left_out_keys, max);
    encoded
}

/// Counts and logs each state that has not fitted into `max` bytes. `sizes` has the key and size of every exported
/// state. The application gets an event only if the state was not left out of the previous push/pull too.
fn report_left_out(
    node: &MembershipContext,
    registrations: &mut [SharedStateRegistration],
    sizes: Vec<(&'static str, usize)>,
    left_out_keys: &[&str],
    max: usize,
) {
    for (key, len) in sizes {
        let is_left_out = left_out_keys.contains(&key);
        let was_left_out = replace_left_out(registrations, key, is_left_out);
        if !is_left_out {
            continue;
        }

        node.core.counters.count_drop(DropReason::Unshared);
        log!(node.core, LogLine::Unshared, warn, key, len, max, "shared state not sent: size limit exceeded");
        if !was_left_out {
            node.core.node_events.publish(&NodeEvent::NotShared { key, len, max });
        }
    }
}

/// Records whether the state `key` is left out of this push/pull. Returns whether it was left out of the last one.
fn replace_left_out(registrations: &mut [SharedStateRegistration], key: &str, is_left_out: bool) -> bool {
    match registrations.iter_mut().find(|registration| registration.key == key) {
        Some(registration) => mem::replace(&mut registration.left_out, is_left_out),
        None => false,
    }
}

/// Appends the schemas of the typed states to the encoded `states`. The schemas do not count towards
/// `max_shared_state`, so they never cause a state to be left out.
fn append_schemas(shared: &NodeShared, states: Bytes, registrations: &[SharedStateRegistration]) -> Bytes {
    let mut schemas = Vec::new();
    for registration in registrations {
        if let Some(state_type) = &registration.state_type {
            let schema = Bytes::copy_from_slice(state_type.description());
            schemas.push((registration.key, schema));
        }
    }
    if schemas.is_empty() || !shared.core.config.wire.has_keyed_states() {
        return states;
    }

    let max_size = shared.core.config.max_state_size / SCHEMAS_SIZE_DIVISOR;
    let (encoded_schemas, _) = shared_state::encode(&schemas, max_size);
    let (entry, _) = shared_state::encode(&[(SCHEMAS, encoded_schemas)], usize::MAX);

    // Reuse the states' buffer, which can be several megabytes.
    let mut buffer = Vec::from(states);
    buffer.extend_from_slice(&entry);
    buffer.into()
}

/// Decodes a peer's states, and separates the schemas, which are the last entry if there are any.
fn decode_states(encoded: Bytes) -> Result<ReceivedStates, WireError> {
    let mut states = shared_state::decode(encoded)?;
    let schemas = match states.pop_if(|(key, _)| key == SCHEMAS) {
        Some((_, encoded_schemas)) => shared_state::decode(encoded_schemas)?,
        None => Vec::new(),
    };
    Ok(ReceivedStates { states, schemas })
}
