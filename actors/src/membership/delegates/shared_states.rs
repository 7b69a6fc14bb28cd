//! The states that the application shares with its peers in every push/pull.

use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::shared_state;
use std::sync::atomic::Ordering::Relaxed;

use super::Delegates;
use super::questions;
use crate::context::NodeShared;
use crate::context::actor_messages::SharedStateRegistration;
use crate::joining::push_pull_now::push_pull_now;
use crate::metrics::DropReason;
use crate::public_types::{Export, Merge, NodeEvent};
use crate::runtime::{LogLine, Reply, Subject, join_all, log, logs};

/// The reserved shared-state key under which schemas are sent during a push/pull. Its value is a map with one
/// entry per typed shared state. Each entry contains the state's key and the state's schema.
pub(crate) const SCHEMAS: &str = "memberlist.schemas/1";

impl Delegates {
    /// Collects all shared states from the application, concurrently.
    pub(super) fn export(&self, joining: bool, reply: Reply<Bytes>) {
        let mut asked: Vec<_> =
            self.state.borrow().shares.iter().map(|share| (share.key, share.export.clone())).collect();
        let wire = self.node.core.config.wire;
        if !wire.has_keyed_states() {
            // This wire protocol carries only one state, without a key.
            asked.truncate(1);
        }
        if asked.is_empty() {
            let _ = reply.send(Bytes::new());
            return;
        }
        let (node, state) = (self.node.clone(), self.state.clone());
        self.node.local.spawn("question", async move {
            let states = join_all(asked.into_iter().map(|(key, to)| {
                let node = node.clone();
                async move {
                    let what = format_args!("Export of {key:?}");
                    (key, questions::ask(&node.core, what, &to, Export { joining }).await.unwrap_or_default())
                }
            }));
            let mut states = states.await;
            states.retain(|(_, state)| !state.is_empty());
            let max = node.shared.max_shares();
            let sizes: Vec<_> = states.iter().map(|(key, state)| (*key, state.len())).collect();
            let (bytes, left) = if wire.has_keyed_states() {
                let (bytes, left) = shared_state::encode(&states, max);
                let has_room = states.len() - left.len() < shared_state::MAX_KEYS;
                (
                    if has_room { with_schemas(&node.shared, bytes, &state.borrow().shares) } else { bytes },
                    left,
                )
            } else {
                shared_state::bare(states, max)
            };
            for (key, len) in sizes {
                let (is_left, mut state) = (left.contains(&key), state.borrow_mut());
                let share = state.shares.iter_mut().find(|share| share.key == key);
                let was_left = share.is_some_and(|share| std::mem::replace(&mut share.left_out, is_left));
                if is_left {
                    node.core.counters.drop(DropReason::Unshared);
                    log!(
                        node.core,
                        LogLine::Unshared,
                        warn,
                        key,
                        len,
                        max,
                        "shared state not sent: size limit exceeded"
                    );
                }
                if is_left && !was_left {
                    node.core.node_events.publish(&NodeEvent::NotShared { key, len, max });
                }
            }
            let _ = reply.send(bytes);
        });
    }

    /// Passes the shared states received from a peer to local actors. Each state goes to the actor that is
    /// registered under the state's key.
    pub(super) fn merge(&self, from: &NodeId, joining: bool, shared: Bytes) {
        if !self.node.core.config.wire.has_keyed_states() {
            if let Some(share) = self.state.borrow().shares.first() {
                self.queue_merge(share, from, joining, shared);
            }
            return;
        }
        let decoded = shared_state::decode(shared).and_then(|mut states| {
            let schemas = states.pop_if(|(key, _)| key == SCHEMAS).map(|(_, schemas)| schemas);
            Ok((states, shared_state::decode(schemas.unwrap_or_default())?))
        });
        let (states, schemas) = match decoded {
            Ok(decoded) => decoded,
            Err(error) => return self.node.core.counters.drop(error),
        };
        let state = self.state.borrow();
        for (key, bytes) in states {
            let Some(share) = state.shares.iter().find(|share| *share.key == *key) else {
                self.node.core.counters.drop(DropReason::Unshared);
                continue;
            };
            // Nodes without version 4 of the wire protocol send no schemas.
            let schema = schemas.iter().find(|(described, _)| *described == key);
            if schema.is_none_or(|(_, schema)| self.accepts_type(share, from, schema)) {
                self.queue_merge(share, from, joining, bytes);
            }
        }
    }

    /// Returns whether a peer's state with the given `schema` is compatible with the locally registered type.
    /// A mismatch is counted and logged.
    fn accepts_type(&self, share: &SharedStateRegistration, from: &NodeId, schema: &[u8]) -> bool {
        let Some(Err(why)) = share.of.as_ref().map(|of| of.check_written_as(schema)) else { return true };
        self.node.core.counters.drop(DropReason::Undecodable);
        log!(
            self.node.core,
            LogLine::TypesDiffer.of(Subject::Messages(share.key, from.shared_name().clone())),
            warn,
            key = share.key,
            from = %logs::node(from),
            why = %logs::text(why),
            "shared value refused: its type has different fields"
        );
        false
    }

    /// Queues a shared state received from a peer for the application actor that merges it.
    fn queue_merge(&self, share: &SharedStateRegistration, from: &NodeId, joining: bool, state: Bytes) {
        let len = state.len();
        if !share.merges.push(Merge { from: from.clone(), joining, state }, len) {
            self.node.core.counters.drop(DropReason::HandlerBusy);
        }
    }

    /// Removes the actor that shares its state under `key`, because another actor replaces it.
    pub(super) fn remove_share(&self, key: &str) {
        let mut state = self.state.borrow_mut();
        state.shares.retain(|share| !share.merges.is_closed());
        if state.shares.iter().any(|share| share.key == key) {
            state.shares.retain(|share| share.key != key);
            tracing::info!(key, "replacing the actor that previously shared this state");
        }
    }

    /// Registers an application actor whose state is shared with peers.
    pub(super) fn share(&self, mut sharing: SharedStateRegistration) {
        let mut state = self.state.borrow_mut();
        let pump = sharing.pump.take();
        state.shares.push(sharing);
        self.node.shares.store(state.shares.len(), Relaxed);
        state.needs_catch_up = state.view.alive_count() > 1;
        drop(state);
        self.run(pump);
    }

    /// Fetches the peers' copies of any shared states that were registered after the node joined. To do so,
    /// this starts one push/pull, which covers all states registered since the last call.
    pub(super) fn catch_up_on_shares(&self) {
        if std::mem::take(&mut self.state.borrow_mut().needs_catch_up) {
            let node = self.node.shared.clone();
            self.node.local.spawn("states", async move { push_pull_now(&node).await });
        }
    }
}

/// Appends the schemas of the typed states to the encoded `states`. The schemas do not count towards
/// `max_shared_state`, so they never cause a state to be left out.
fn with_schemas(shared: &NodeShared, states: Bytes, shares: &[SharedStateRegistration]) -> Bytes {
    let schema = |share: &SharedStateRegistration| {
        Some((share.key, Bytes::copy_from_slice(share.of.as_ref()?.description())))
    };
    let schemas: Vec<_> = shares.iter().filter_map(schema).collect();
    // A node without version 4 would count the unknown key as a dropped state in every push/pull.
    if schemas.is_empty() || !shared.all_have_version_4() {
        return states;
    }
    let (schemas, _) = shared_state::encode(&schemas, shared.core.config.max_state_size / 8);
    let (entry, _) = shared_state::encode(&[(SCHEMAS, schemas)], usize::MAX);
    // Reuse the states' buffer, which can be several megabytes.
    let mut all = Vec::from(states);
    all.extend_from_slice(&entry);
    all.into()
}
