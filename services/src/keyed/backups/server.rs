//! Announces a store in the registry, and serves it on the node's thread. A blocked application therefore delays
//! neither the backups of other hosts nor their recoveries.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::{LibraryHandlers, now, panic_error};
use actix_memberlist::{Receiver, Subscription, channel};

use super::messages::{Backup, Claim};
use super::store::{Budget, Copies, Store};
use crate::keyed::clock;
use crate::placement::offers::store_record;
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;

/// The time after which the store lets other tasks run, although more messages are waiting.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// A running store. Dropping this value removes the store from the cluster.
pub(crate) struct StoreServer {
    pub(crate) copies: Arc<Copies>,
    entry: Registration,
    _handlers: Vec<Subscription>,
}

impl StoreServer {
    /// Starts a store. Call this before the host starts, so that no peer sees the host without its store.
    pub(crate) fn start(inner: &Arc<Inner>, name: &Arc<str>, budget: Budget) -> Result<Self, ServicesError> {
        let (copies, mut handlers) = (Arc::new(Copies::new(budget)), Vec::new());
        let entry = Registration::enter(
            inner,
            store_record(name, false),
            Arc::new(|| true),
            None,
            |node, number| {
                let ((backups, received_backups), (claims, received_claims)) = (channel(), channel());
                let library = LibraryHandlers(node);
                handlers = vec![library.serve_at(number, backups)?, library.serve_at(number, claims)?];
                node.spawn(serve(copies.clone(), name.clone(), received_backups, received_claims))?;
                Ok(None)
            },
        )?;
        Ok(Self { copies, entry, _handlers: handlers })
    }

    pub(crate) fn number(&self) -> u64 {
        self.entry.number()
    }
}

async fn serve(
    copies: Arc<Copies>,
    name: Arc<str>,
    mut backups: Receiver<Backup>,
    mut claims: Receiver<Claim>,
) {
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
            Some((claim, responder)) = claims.recv() => {
                with_store(Box::new(|store| responder.send(store.on_claim(claim, clock::now()))));
            }
            Some((backup, responder)) = backups.recv() => {
                with_store(Box::new(|store| responder.send(store.on_backup(backup, clock::now()))));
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
