//! Sends numbered broadcasts and records their arrival times.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use actix::{Actor, Context, Handler};
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::{Broadcast, Cluster};
use tokio::time::Instant;

type Times = BTreeMap<(u64, usize), Vec<Instant>>;

/// Arrival times, keyed by broadcast number and node index. Clones share the data.
#[derive(Clone, Default)]
pub struct Arrivals(pub Rc<RefCell<Times>>);

impl Arrivals {
    /// Starts recording the broadcasts that node `i` receives.
    ///
    /// # Panics
    /// Panics if the node has stopped.
    pub fn listen(&self, i: usize, node: &Cluster) {
        let listener = Listener(i, self.clone()).start();
        node.serve_bytes(listener.recipient()).expect("node should be running").detach();
    }

    /// Records that node `i` has just received broadcast `number`.
    pub fn note(&self, number: u64, i: usize) {
        self.0.borrow_mut().entry((number, i)).or_default().push(Instant::now());
    }
}

/// Broadcasts a number in a message of `len` bytes.
///
/// # Panics
/// Panics if the node rejects the broadcast, for example because its queue is full.
pub fn broadcast(node: &Cluster, number: u64, len: usize) {
    let mut bytes = vec![0; len];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    drop(node.broadcast_bytes(Broadcast::new(bytes)).expect("broadcast should be accepted"));
}

struct Listener(usize, Arrivals);

impl Actor for Listener {
    type Context = Context<Self>;
}

impl Handler<UserBytes> for Listener {
    type Result = ();
    fn handle(&mut self, heard: UserBytes, _: &mut Context<Self>) {
        let number = heard.bytes[..8]
            .try_into()
            .map(u64::from_be_bytes)
            .expect("broadcast should start with its number");
        self.1.note(number, self.0);
    }
}
