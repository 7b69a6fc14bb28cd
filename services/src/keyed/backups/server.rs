//! Announces a store in the registry, and serves it on the node's thread. A blocked application therefore delays
//! neither the backups of other hosts nor their recoveries.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::{LibraryHandlers, now, panic_error};
use actix_memberlist::{Cluster, PeerMessage, Receiver, Stopped, Subscription, channel};

use super::messages::{Backup, Claim, DatedBackup, DatedClaim};
use super::store::{Budget, Copies, Store};
use crate::keyed::clock;
use crate::placement::stores::{Profile, store_record};
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;

/// The time after which the store lets other tasks run, although more messages are waiting.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// A running store. Dropping this value removes the store from the cluster.
pub(crate) struct StoreServer {
    pub(crate) copies: Arc<Copies>,
    pub(crate) profile: Profile,
    entry: Registration,
    _profile_entry: Registration,
    _handlers: Vec<Subscription>,
}

impl StoreServer {
    /// Starts a store. Call this before the host starts, so that no peer sees the host without its store.
    pub(crate) fn start(
        inner: &Arc<Inner>,
        name: &Arc<str>,
        budget: Budget,
        profile: Profile,
    ) -> Result<Self, ServicesError> {
        // The profile comes first, or peers would take the store for one of version 0.1.4.
        let profile_entry =
            Registration::enter(inner, profile.record(name), Arc::new(|| true), None, |_, _| Ok(None))?;

        let copies = Arc::new(Copies::new(budget));
        let mut handlers = Vec::new();
        let record = store_record(name, false);
        let entry = Registration::enter(inner, record, Arc::new(|| true), None, |node, number| {
            let inbox = StoreInbox {
                claims: receiver(node, number, &mut handlers)?,
                backups: receiver(node, number, &mut handlers)?,
                undated_claims: receiver(node, number, &mut handlers)?,
                undated_backups: receiver(node, number, &mut handlers)?,
            };
            node.spawn(serve(copies.clone(), name.clone(), inbox))?;
            Ok(None)
        })?;
        Ok(Self { copies, profile, entry, _profile_entry: profile_entry, _handlers: handlers })
    }

    pub(crate) fn number(&self) -> u64 {
        self.entry.number()
    }
}

struct StoreInbox {
    claims: Receiver<DatedClaim>,
    backups: Receiver<DatedBackup>,
    undated_claims: Receiver<Claim>,
    undated_backups: Receiver<Backup>,
}

fn receiver<M: PeerMessage>(
    node: &Cluster,
    number: u64,
    handlers: &mut Vec<Subscription>,
) -> Result<Receiver<M>, Stopped> {
    let (recipient, receiver) = channel();
    handlers.push(LibraryHandlers(node).serve_at(number, recipient)?);
    Ok(receiver)
}

async fn serve(copies: Arc<Copies>, name: Arc<str>, mut inbox: StoreInbox) {
    let with_store = |respond: Box<dyn FnOnce(&mut Store)>| {
        let mut store = copies.lock();
        if let Err(cause) = catch_unwind(AssertUnwindSafe(|| respond(&mut store))).map_err(panic_error) {
            tracing::error!(name = &*name, cause, "the store of keyed states failed to handle a request");
        }
        copies.wake_host(&store);
        Copies::unlock(store);
    };
    let mut yielded = now();
    loop {
        tokio::select! {
            biased;
            Some((DatedClaim(claim), responder)) = inbox.claims.recv() => {
                with_store(Box::new(|store| responder.send(store.on_claim(claim, clock::now()).into())));
            }
            Some((claim, responder)) = inbox.undated_claims.recv() => {
                with_store(Box::new(|store| responder.send(store.on_claim(claim, clock::now()))));
            }
            Some((backup, responder)) = inbox.undated_backups.recv() => {
                with_store(Box::new(|store| responder.send(store.on_backup(backup, clock::now()))));
            }
            Some((backup, responder)) = inbox.backups.recv() => {
                with_store(Box::new(|store| responder.send(store.on_backup(backup.into(), clock::now()))));
            }
            else => return,
        }
        // The cooperative budget counts messages, but one message can hold thousands of states.
        if now() >= yielded + TIME_SLICE {
            tokio::task::yield_now().await;
            yielded = now();
        }
        tokio::task::coop::consume_budget().await;
    }
}
