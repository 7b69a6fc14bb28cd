//! Announces a store of actor states in the registry, and serves it on the node's thread. A blocked application
//! therefore delays neither the backups of other hosts nor their recoveries.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::{LibraryHandlers, now, panic_error, spawn};
use actix_memberlist::{Cluster, PeerMessage, Receiver, Stopped, Subscription, channel};

use super::messages::{DatedBackup, DatedClaim};
use super::store::{Budget, SharedStore, Store};
use crate::keyed::clock;
use crate::placement::stores::{Profile, store_record};
use crate::registry::entry::Record;
use crate::registry::error::ServicesError;
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;

/// The time after which the store lets other tasks run, although more messages are waiting.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// A running store. Dropping this value removes the store from the cluster.
pub(crate) struct StoreServer {
    pub(crate) store: Arc<SharedStore>,
    pub(crate) profile: Profile,
    entry: Registration,
    _profile_entry: Registration,
    _handlers: Vec<Subscription>,
}

impl StoreServer {
    /// Starts a store. Call this before the host starts, so that no peer sees the host without its store.
    pub(crate) fn start(
        registry: &Arc<Registry>,
        name: &Arc<str>,
        budget: Budget,
        profile: Profile,
    ) -> Result<Self, ServicesError> {
        // The profile comes first, and is dropped last, so that no peer sees the store without it.
        let profile_entry = publish(registry, profile.record(name))?;

        let shared_store = Arc::new(SharedStore::new(budget));
        let mut handlers = Vec::new();
        let record = store_record(name);
        let is_connected = Arc::new(|| true);
        let entry = Registration::register_shared(registry, record, is_connected, None, |node, number| {
            let inbox = StoreInbox {
                claims: receiver(node, number, &mut handlers)?,
                backups: receiver(node, number, &mut handlers)?,
            };
            spawn(node, serve(shared_store.clone(), name.clone(), inbox))?;
            Ok(None)
        })?;
        Ok(Self { store: shared_store, profile, entry, _profile_entry: profile_entry, _handlers: handlers })
    }

    pub(crate) fn number(&self) -> u64 {
        self.entry.number()
    }
}

/// Adds a registry entry that only carries information, and has no handler.
pub(super) fn publish(registry: &Arc<Registry>, record: Record) -> Result<Registration, ServicesError> {
    let is_connected = Arc::new(|| true);
    Registration::register_shared(registry, record, is_connected, None, |_, _| Ok(None))
}

/// The requests to a store.
struct StoreInbox {
    claims: Receiver<DatedClaim>,
    backups: Receiver<DatedBackup>,
}

/// Returns the receiver of the messages `M` for the registration `number`, and adds its guard to `handlers`.
fn receiver<M: PeerMessage>(
    node: &Cluster,
    number: u64,
    handlers: &mut Vec<Subscription>,
) -> Result<Receiver<M>, Stopped> {
    let (recipient, receiver) = channel();
    handlers.push(LibraryHandlers(node).serve_at(number, recipient)?);
    Ok(receiver)
}

async fn serve(shared_store: Arc<SharedStore>, name: Arc<str>, mut inbox: StoreInbox) {
    let mut last_yield = now();
    loop {
        tokio::select! {
            biased;
            Some((DatedClaim(claim), responder)) = inbox.claims.recv() => {
                with_store(&shared_store, &name, |store| {
                    let claimed = store.on_claim(claim, clock::now());
                    responder.send(claimed.into());
                });
            }
            Some((backup, responder)) = inbox.backups.recv() => {
                with_store(&shared_store, &name, |store| {
                    let verdicts = store.on_backup(backup.into(), clock::now());
                    responder.send(verdicts);
                });
            }
            else => return,
        }

        // The cooperative budget counts messages, but one message can hold thousands of states.
        if now() >= last_yield + TIME_SLICE {
            tokio::task::yield_now().await;
            last_yield = now();
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// Handles one request with the store locked. A panic is logged, and does not stop the server.
fn with_store(shared_store: &SharedStore, name: &str, handle: impl FnOnce(&mut Store)) {
    let mut store = shared_store.lock();
    let result = catch_unwind(AssertUnwindSafe(|| handle(&mut store)));
    if let Err(panic) = result {
        let cause = panic_error(panic);
        tracing::error!(name, cause, "the store of keyed states failed to handle a request");
    }

    shared_store.wake_host(&store);
    SharedStore::unlock(store);
}
