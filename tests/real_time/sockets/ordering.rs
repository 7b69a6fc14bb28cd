//! The order of several message types for an actor that runs on its own thread.

use std::sync::Arc;

use actix::prelude::*;
use actix_memberlist::{Cluster, Peer, PeerMessage};
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};

/// The number of unfinished one-way messages at which other types can pass a type.
const FAR_BEHIND: usize = 1024;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Put(usize);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Delete(usize);

/// Stays pending until the actor has a permit.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Acquire;

/// Adds this number of permits.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Release(usize);

struct Store {
    handled: mpsc::UnboundedSender<usize>,
    permits: Arc<Semaphore>,
}

impl Actor for Store {
    type Context = Context<Self>;
}

impl Handler<Put> for Store {
    type Result = ();

    fn handle(&mut self, Put(number): Put, _: &mut Context<Self>) {
        self.handled.send(number).unwrap();
    }
}

impl Handler<Delete> for Store {
    type Result = ();

    fn handle(&mut self, Delete(number): Delete, _: &mut Context<Self>) {
        self.handled.send(number).unwrap();
    }
}

impl Handler<Acquire> for Store {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: Acquire, _: &mut Context<Self>) -> Self::Result {
        let permits = self.permits.clone();
        Box::pin(async move { permits.acquire().await.unwrap().forget() })
    }
}

impl Handler<Release> for Store {
    type Result = ();

    fn handle(&mut self, Release(permits): Release, _: &mut Context<Self>) {
        self.permits.add_permits(permits);
    }
}

/// A sending node, and a node that serves a new [`Store`] with one permit.
struct Pair {
    nodes: [Cluster; 2],
    arbiter: Arbiter,
    peer: Peer,
    handled: mpsc::UnboundedReceiver<usize>,
}

impl Pair {
    async fn start() -> Self {
        let arbiter = Arbiter::new();
        let (record, handled) = mpsc::unbounded_channel();
        let store = Store { handled: record, permits: Arc::new(Semaphore::new(1)) };
        let store = Store::start_in_arbiter(&arbiter.handle(), |_| store);

        let builder = local("receiver")
            .serve::<Put>(store.clone().recipient())
            .serve::<Delete>(store.clone().recipient())
            .serve::<Acquire>(store.clone().recipient())
            .serve::<Release>(store.recipient());
        let receiver = started(builder).await;
        let member = receiver.view().local().clone();

        let sender = started(local("sender")).await;
        sender.join(&[&member.addr.to_string()]).await.unwrap();
        let peer = sender.peer(&member.id).unwrap();
        Self { nodes: [sender, receiver], arbiter, peer, handled }
    }

    /// Sends bursts of alternating types. Two consecutive bursts together stay below the limit of each type.
    async fn assert_order(&mut self, put: impl Fn(Put), delete: impl Fn(Delete)) {
        let sent: Vec<_> = (0..FAR_BEHIND - 2).collect();
        for burst in 0..20 {
            for numbers in sent.chunks(2) {
                put(Put(numbers[0]));
                delete(Delete(numbers[1]));
            }

            let mut handled = Vec::new();
            while handled.len() < sent.len() {
                handled.push(self.handled.recv().await.unwrap());
            }
            assert_eq!(handled, sent, "burst {burst}");
        }
    }

    async fn stop(self) {
        for node in self.nodes {
            node.shutdown().await;
        }
        self.arbiter.stop();
    }
}

#[test]
fn messages_of_two_types_reach_an_actor_on_another_thread_in_order() {
    real(async {
        let mut pair = Pair::start().await;
        let peer = pair.peer.clone();
        pair.assert_order(|put| drop(peer.send(&put).unwrap()), |delete| drop(peer.send(&delete).unwrap()))
            .await;
        pair.stop().await;
    });
}

#[test]
fn recipients_of_two_types_reach_an_actor_on_another_thread_in_order() {
    real(async {
        let mut pair = Pair::start().await;
        let puts = pair.peer.recipient().unwrap();
        let deletes = pair.peer.recipient().unwrap();
        pair.assert_order(|put| puts.do_send(put), |delete| deletes.do_send(delete)).await;
        pair.stop().await;
    });
}

/// With the first response, the task that feeds the actor moves to the actor's thread. The move must not wait for
/// the pending requests.
#[test]
fn pending_requests_do_not_block_their_release_after_the_first_response() {
    real(async {
        for count in [1, 65, 2000] {
            let pair = Pair::start().await;
            let first = pair.peer.ask_wait(&Acquire, WAIT_LIMIT).await.unwrap();
            let mut pending = Vec::new();
            for _ in 0..count {
                pending.push(pair.peer.ask_wait(&Acquire, WAIT_LIMIT).await.unwrap());
            }
            assert_eq!(first.await, Ok(()));

            assert_eq!(pair.peer.ask(&Release(count), WAIT_LIMIT).await, Ok(()), "{count} pending requests");
            for response in pending {
                assert_eq!(response.await, Ok(()), "{count} pending requests");
            }
            pair.stop().await;
        }
    });
}
