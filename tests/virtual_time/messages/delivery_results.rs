//! Delivery results in edge cases: missing replies, the link limit, slow paths and a cancelled leave.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, ResponseFuture};
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{AskError, Cause, Config, MemberState, NotSent, PeerMessage, SendError};
use bytes::Bytes;
use futures_util::StreamExt;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "delivery_results.Note/1")]
struct Note(u64, Bytes);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
#[peer_message(kind = "delivery_results.Store/1")]
struct Store(u64);

/// Records the messages that it handles.
#[derive(Default, Clone)]
struct Receiver(Rc<RefCell<Vec<String>>>);
impl Actor for Receiver {
    type Context = Context<Self>;
}
impl Handler<Note> for Receiver {
    type Result = ();
    fn handle(&mut self, m: Note, _: &mut Context<Self>) {
        self.0.borrow_mut().push(format!("note {} of {}", m.0, m.1.len()));
    }
}
impl Handler<Store> for Receiver {
    type Result = u64;
    fn handle(&mut self, m: Store, _: &mut Context<Self>) -> u64 {
        self.0.borrow_mut().push(format!("store {}", m.0));
        m.0
    }
}
impl Handler<Upload<Store>> for Receiver {
    type Result = ResponseFuture<u64>;
    fn handle(&mut self, mut m: Upload<Store>, _: &mut Context<Self>) -> Self::Result {
        let heard = self.0.clone();
        heard.borrow_mut().push(format!("upload {} begins", m.head.0));
        Box::pin(async move {
            let mut n = 0;
            while let Some(Ok(piece)) = m.body.next().await {
                n += piece.len() as u64;
            }
            heard.borrow_mut().push(format!("upload read {n}"));
            n
        })
    }
}

fn serve(world: &World, i: usize) -> Receiver {
    let desk = Receiver::default();
    let addr = desk.clone().start();
    world.nodes[i].serve::<Note>(addr.clone().recipient()).unwrap().detach();
    world.nodes[i].serve_upload::<Store>(addr.recipient()).unwrap().detach();
    desk
}

const TIMEOUT: Duration = secs(100);

#[test]
fn upload_without_an_answer_may_have_been_handled() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let desk = serve(&world, 1);
        let to = world.peer(0, 1);
        world.nodes[0].faults().from(&to).unwrap().stall();
        let body = futures_util::stream::iter([Ok::<_, io::Error>(Bytes::from_static(b"abc"))]);
        let outcome = to.upload(&Store(7), body).await;
        assert_eq!(*desk.0.borrow(), ["upload 7 begins"]);
        let lost = AskError::NotSent(NotSent::Unknown(Cause::LinkLost));
        assert_eq!(outcome, Err(lost));
    });
}

#[test]
fn leave_counts_delivered_messages_whichever_peer_did_not_answer() {
    for dead in [1, 2] {
        with_cluster(2, Config::lan(), 3, async |world| {
            let alive = 3 - dead;
            let _desk = serve(&world, alive);
            let (to, gone) = (world.peer(0, alive), world.peer(0, dead));
            world.kill(dead).await;
            let _lost: Vec<_> = (0..7).map(|n| gone.send(&Note(n, Bytes::new())).unwrap()).collect();
            let _sent: Vec<_> = (0..100).map(|n| to.send(&Note(n, Bytes::new())).unwrap()).collect();
            let report = world.nodes[0].leave(secs(4)).await.unwrap();
            assert_eq!((report.drained, report.discarded), (100, 7), "n00{dead} is dead");
        });
    }
}

#[test]
fn message_beyond_the_link_limit_has_an_outcome() {
    with_cluster(3, Config { max_links: 4, ..Config::lan() }, 7, async |world| {
        let _desks: Vec<_> = (1..7).map(|i| serve(&world, i)).collect();
        let busy: Vec<_> = (1..5).map(|i| world.peer(0, i)).collect();
        let last = world.peer(0, 5);
        let talk = async {
            loop {
                for peer in &busy {
                    drop(peer.send(&Note(0, Bytes::new())));
                }
                sleep(secs(1)).await;
            }
        };
        let ask = async {
            sleep(secs(3)).await;
            for n in 0..3 {
                let outcome = timeout(TIMEOUT, last.send(&Note(n, Bytes::new())).unwrap()).await;
                assert_eq!(outcome.expect("no timeout"), Err(NotSent::Never(Cause::LinkLost)), "{n}");
            }
        };
        tokio::select! {
            () = talk => {}
            () = ask => {}
        }
    });
}

#[test]
fn large_message_may_take_its_time_on_a_slow_path() {
    with_cluster(4, Config { push_pull_interval: Duration::ZERO, ..Config::lan() }, 2, async |world| {
        let desk = serve(&world, 1);
        let to = world.peer(0, 1);
        let speed = std::num::NonZeroU64::new(1 << 20).unwrap();
        world.nodes[0].faults().to(&to).unwrap().throttle(speed);
        // The body is incompressible, and takes longer than `tcp_timeout` at this speed.
        let mut body = vec![0; 15 << 20];
        Xoshiro256PlusPlus::seed_from_u64(4).fill(&mut body[..]);
        let sent = to.send(&Note(1, body.into())).unwrap();
        assert_eq!(timeout(TIMEOUT, sent).await.expect("no timeout"), Ok(()));
        sleep(ms(10)).await;
        assert_eq!(*desk.0.borrow(), [format!("note 1 of {}", 15 << 20)]);
    });
}

#[test]
fn request_may_wait_for_ever() {
    with_cluster(5, Config::lan(), 2, async |world| {
        let desk = serve(&world, 1);
        world.nodes[1].serve::<Store>(desk.start().recipient()).unwrap().detach();
        let to = world.peer(0, 1);
        for within in [secs(1 << 40), Duration::MAX] {
            assert_eq!(to.ask(&Store(3), within).await.expect("an answer"), 3);
        }
        let report = timeout(TIMEOUT, world.nodes[0].leave(Duration::MAX)).await.expect("no timeout");
        assert!(report.expect("the node is running").announced);
    });
}

#[test]
fn broadcast_too_large_for_links_is_refused_and_the_largest_arrives() {
    with_cluster(7, Config { max_message_size: 1 << 20, ..Config::lan() }, 2, async |world| {
        let desk = serve(&world, 1);
        let of = |len| world.nodes[0].broadcast(&Note(1, vec![1; len].into()));
        let Err(SendError::TooLarge { len, max }) = of((1 << 20) - 10) else {
            panic!("the broadcast must be too large")
        };
        assert!(len < 1 << 20 && max < len, "{len}, {max}");
        let around = len - ((1 << 20) - 10);
        let spread = of(max - around).expect("within the size limit");
        assert_eq!(timeout(TIMEOUT, spread).await.expect("no timeout"), Ok(()));
        sleep(ms(10)).await;
        assert_eq!(*desk.0.borrow(), [format!("note 1 of {}", max - around)]);
    });
}

#[test]
fn leave_that_is_dropped_before_it_is_sent_does_not_happen() {
    with_cluster(8, Config::lan(), 3, async |world| {
        let _desk = serve(&world, 2);
        let (stuck, good) = (world.peer(0, 1), world.peer(0, 2));
        world.nodes[0].faults().pause(&stuck).unwrap();
        let _waits = stuck.send(&Note(1, Bytes::new())).unwrap();
        let left = timeout(secs(2), world.nodes[0].leave(secs(60))).await;
        assert!(left.is_err(), "the leave waits for the pending message");
        world.nodes[0].faults().resume(&stuck).unwrap();
        sleep(secs(1)).await;
        assert_eq!(world.state(2, 0), Some(MemberState::Alive));
        let sent = good.send(&Note(2, Bytes::new())).expect("the node is still a member and can send");
        assert_eq!(timeout(TIMEOUT, sent).await.expect("no timeout"), Ok(()));
    });
}
