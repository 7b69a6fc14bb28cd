//! The addresses of a worker, which reach a sender by way of a third node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::{Message, Recipient};
use actix_memberlist::internal::LibraryHandlers;
use actix_memberlist::{Address, Cluster, NodeId, PeerMessage, concurrent_handler_fn};
use memberlist_tests::secs;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// As long as the timeout of a probe, because a link may still be reconnecting.
pub const LOCATE_TIMEOUT: Duration = secs(20);

/// Requests the addresses of the named node's worker. Any other node forwards the request.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Addresses>")]
#[peer_message(json)]
pub struct Locate(pub String);

#[derive(Serialize, Deserialize)]
pub struct Addresses {
    pub node: NodeId,
    /// Distinguishes a worker from its replacement.
    pub generation: u64,
    by_kind: BTreeMap<String, Value>,
}

impl Addresses {
    pub fn of<M: PeerMessage>(&self) -> Address<M> {
        Address::deserialize(&self.by_kind[M::KIND]).expect("any string is an address")
    }
}

#[derive(Default)]
pub struct AddressBook {
    generation: u64,
    /// Each function owns a guard, and returns its current address.
    guards: BTreeMap<&'static str, Box<dyn Fn() -> Value + Send>>,
}

impl AddressBook {
    pub fn serve(node: &Cluster) -> Arc<Mutex<Self>> {
        let book = Arc::<Mutex<Self>>::default();
        let weak_book = Arc::downgrade(&book);
        let weak_node = node.downgrade();
        let locate = concurrent_handler_fn(64, async move |request: Locate| {
            let node = weak_node.upgrade()?;
            let id = node.view().get(&request.0)?.id.clone();
            if id != node.view().local().id {
                return node.peer(&id)?.ask(&request, LOCATE_TIMEOUT).await.ok()?;
            }
            Some(weak_book.upgrade()?.lock().unwrap().addresses(id))
        });

        // These requests are not in the ledger, so a leave must neither wait for them nor report them.
        LibraryHandlers(node).serve(locate).expect("the node should be running").detach();
        book
    }

    pub fn expose<M: PeerMessage>(&mut self, node: &Cluster, actor: Recipient<M>) {
        let exposed = node.expose(actor).expect("the node should be running");
        self.guards.insert(M::KIND, Box::new(move || json!(exposed.address())));
        self.generation += 1;
    }

    fn addresses(&self, node: NodeId) -> Addresses {
        let by_kind = self.guards.iter().map(|(kind, address)| (kind.to_string(), address())).collect();
        Addresses { node, generation: self.generation, by_kind }
    }
}
