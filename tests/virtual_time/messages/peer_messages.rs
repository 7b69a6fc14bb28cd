//! Typed messages, requests and uploads over links, including fan-out and delivery during a leave.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, MessageResult, ResponseFuture};
use actix_memberlist::peer_messages::{FromPeer, LinkEvent, Upload};
use actix_memberlist::{AskError, Cause, Cluster, Config, NotSent, PeerMessage, Select, SendError};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt, Stream, StreamExt};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

const TIMEOUT: Duration = secs(10);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "peer_messages.Note/1")]
struct Note(u64, Bytes);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(lane = Urgent)]
struct Alarm(u64);

/// Requests `len` bytes. The handler panics if `len` is 13.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Bytes>")]
struct Fetch {
    len: usize,
}

type Received = Rc<RefCell<Vec<String>>>;

/// Records the messages that it handles.
#[derive(Default)]
struct Receiver {
    heard: Received,
}

impl Actor for Receiver {
    type Context = Context<Self>;
}

impl Handler<Note> for Receiver {
    type Result = ();
    fn handle(&mut self, m: Note, _: &mut Context<Self>) {
        self.heard.borrow_mut().push(format!("note {}", m.0));
    }
}

impl Handler<Alarm> for Receiver {
    type Result = ();
    fn handle(&mut self, m: Alarm, _: &mut Context<Self>) {
        self.heard.borrow_mut().push(format!("alarm {}", m.0));
    }
}

impl Handler<FromPeer<Fetch>> for Receiver {
    type Result = MessageResult<FromPeer<Fetch>>;
    fn handle(&mut self, m: FromPeer<Fetch>, _: &mut Context<Self>) -> Self::Result {
        self.heard.borrow_mut().push(format!("fetch of {}", m.from.name()));
        assert!(m.msg.len != 13, "injected");
        MessageResult((m.msg.len > 0).then(|| Bytes::from(vec![7; m.msg.len])))
    }
}

impl Handler<LinkEvent> for Receiver {
    type Result = ();
    fn handle(&mut self, event: LinkEvent, _: &mut Context<Self>) {
        let text = match event {
            LinkEvent::Up { peer, .. } => format!("up {}", peer.name()),
            LinkEvent::Down { peer, cause } => format!("down {} {cause}", peer.name()),
            LinkEvent::Dropped { peer, lane, count, bytes, cause } => {
                format!("dropped {} {lane:?} {count} {bytes} {cause}", peer.name())
            }
            other => format!("{other:?}"),
        };
        self.heard.borrow_mut().push(text);
    }
}

/// Starts an actor for all types of messages.
fn serve(node: &Cluster) -> Received {
    let desk = Receiver::default();
    let heard = desk.heard.clone();
    let desk = desk.start();
    node.serve::<Note>(desk.clone().recipient()).expect("the node is running").detach();
    node.serve::<Alarm>(desk.clone().recipient()).expect("the node is running").detach();
    node.serve_from::<Fetch>(desk.recipient()).expect("the node is running").detach();
    heard
}

#[test]
fn messages_arrive_in_order_and_requests_are_answered_at_any_length() {
    with_cluster(1, Config::lan(), 3, async |world| {
        // Let the node open its stream to the peer that it watches.
        sleep(secs(2)).await;
        let dialled = world.nodes[0].metrics().streams_dialled;
        let heard = serve(&world.nodes[1]);
        let to = world.peer(0, 1);
        let sent: Vec<_> =
            (0..1000).map(|n| to.send(&Note(n, Bytes::new())).expect("the queue has capacity")).collect();
        assert!(join_all(sent).await.iter().all(Result::is_ok));
        sleep(ms(10)).await;
        let notes: Vec<_> = (0..1000).map(|n| format!("note {n}")).collect();
        assert_eq!(heard.borrow_mut().split_off(0), notes);
        for len in [0, 1, 60_000, 300_000, 5_000_000] {
            let answer = to.ask(&Fetch { len }, TIMEOUT).await.expect("the peer answers");
            assert_eq!(answer.map_or(0, |bytes| bytes.len()), len);
        }
        // A large message uses the bulk lane.
        let large = Note(7, Bytes::from(vec![1; 2_000_000]));
        assert_eq!(to.send(&large).expect("the queue has capacity").await, Ok(()));
        let status = to.status();
        assert_eq!((status.queued, status.queued_bytes, status.dropped), (0, 0, 0));
        assert!(status.sent >= 1006 && status.rtt.is_some() && status.active_since.is_some(), "{status:?}");
        assert_eq!(world.nodes[0].metrics().streams_dialled - dialled, 2, "the main and the bulk connection");
    });
}

#[test]
fn urgent_message_overtakes_ordered_ones() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let heard = serve(&world.nodes[1]);
        let to = world.peer(0, 1);
        let note = |n| Note(n, Bytes::from(vec![0; 50_000]));
        let sent: Vec<_> = (0..170).map(|n| to.send(&note(n)).expect("the queue has capacity")).collect();
        to.send(&Alarm(1)).expect("the queue has capacity").await.expect("the message arrives");
        let before = heard.borrow().len();
        assert!(before < 60, "{before} notes arrived before the urgent message");
        assert!(join_all(sent).await.iter().all(Result::is_ok));
    });
}

#[test]
fn request_without_an_answer_fails_with_the_reason() {
    with_cluster(3, Config::lan(), 2, async |world| {
        let to = world.peer(0, 1);
        let never = |cause| Err(AskError::NotSent(NotSent::Never(cause)));
        assert_eq!(to.ask(&Fetch { len: 1 }, TIMEOUT).await, never(Cause::NoHandler));
        let _heard = serve(&world.nodes[1]);
        assert_eq!(to.ask(&Fetch { len: 13 }, TIMEOUT).await, Err(AskError::HandlerGone));
        let start = Instant::now();
        world.network.partition(&[addr(0)], &[addr(1)]);
        assert_eq!(to.ask(&Fetch { len: 1 }, secs(1)).await, Err(AskError::Timeout));
        assert_eq!(start.elapsed().as_secs(), 1);
    });
}

#[test]
fn link_that_is_cut_loses_nothing_and_repeats_nothing() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let heard = serve(&world.nodes[1]);
        let to = world.peer(0, 1);
        let mut sent = Vec::new();
        for n in 0..2000 {
            sent.push(to.send_wait(&Note(n, Bytes::from(vec![0; 100]))).await.expect("the node is running"));
            if n % 250 == 99 {
                world.network.partition(&[addr(0)], &[addr(1)]);
                sleep(ms(700)).await;
                world.network.heal();
                sleep(secs(3)).await;
            }
            if n % 10 == 0 {
                sleep(ms(1)).await;
            }
        }
        assert!(timeout(TIMEOUT, join_all(sent)).await.expect("no timeout").iter().all(Result::is_ok));
        let notes: Vec<_> = (0..2000).map(|n| format!("note {n}")).collect();
        sleep(ms(10)).await;
        assert_eq!(*heard.borrow(), notes);
    });
}

#[test]
fn messages_and_requests_to_many_peers_are_not_delayed_by_a_dead_one() {
    with_cluster(5, Config::lan(), 5, async |world| {
        let heard: Vec<_> = world.nodes.iter().map(serve).collect();
        // Without a connection, the request would never leave this node.
        world.peer(0, 4).ask(&Fetch { len: 3 }, secs(10)).await.unwrap();
        // Make the host unresponsive, because a mere process crash could be detected before the request times
        // out.
        world.network.partition(&[addr(4)], &[addr(0), addr(1), addr(2), addr(3)]);
        let asked = Instant::now();
        let ask = |to| world.nodes[0].ask_all(to, &Fetch { len: 3 }, secs(10)).collect::<Vec<_>>();
        let answers = ask(Select::Others).await;
        assert!(asked.elapsed() < secs(3), "the request fails as soon as the peer is unreachable");
        let ok = answers.iter().filter(|(_, answer)| answer.is_ok()).count();
        assert_eq!((answers.len(), ok), (4, 3));
        let unreachable = Cause::Unreachable;
        assert_eq!(answers[3].1, Err(AskError::NotSent(NotSent::Unknown(unreachable))));
        let again = ask(Select::Only(vec![world.id(4)]))
            .now_or_never()
            .expect("a request to an unreachable peer fails immediately");
        assert_eq!(again, [(world.id(4), Err(AskError::NotSent(NotSent::Never(unreachable))))]);
        let only = Select::Only(vec![world.id(2)]);
        let fanout = world.nodes[0].send_all(only, &Alarm(9));
        assert_eq!((fanout.queued, fanout.refused.len()), (1, 0));
        sleep(TIMEOUT).await;
        assert_eq!(*heard[2].borrow(), ["fetch of n000", "alarm 9"]);
        assert_eq!(world.nodes[0].send_all(Select::Tagged("zone".into(), "a".into()), &Alarm(1)).queued, 0);
    });
}

#[test]
fn peer_can_be_used_as_an_actix_recipient() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let heard = serve(&world.nodes[1]);
        let remote = world.peer(0, 1).recipient::<Alarm>().expect("the node is running");
        for n in 0..20 {
            remote.send(Alarm(n)).await.expect("the recipient forwards the message");
        }
        sleep(TIMEOUT).await;
        assert_eq!(heard.borrow().len(), 20);
        world.nodes[1].shutdown().await;
        let dead = |w: &World| w.nodes[0].peers().is_empty();
        world.wait_until(secs(60), dead).await.expect("the peer is declared dead");
        let before = world.nodes[0].metrics().dropped["undelivered"];
        assert_eq!(remote.send(Alarm(1)).await, Err(actix::MailboxError::Closed));
        assert_eq!(world.nodes[0].metrics().dropped["undelivered"], before + 1);
    });
}

#[test]
fn link_events_report_up_down_and_dropped() {
    with_cluster(7, Config::lan(), 2, async |world| {
        let _heard = serve(&world.nodes[1]);
        let listener = Receiver::default();
        let events = listener.heard.clone();
        world.nodes[0].subscribe_links(listener.start().recipient()).expect("the node is running").detach();
        let to = world.peer(0, 1);
        to.send(&Alarm(1)).expect("the queue has capacity").await.expect("the message arrives");
        world.kill(1).await;
        let waiting = to.send(&Note(1, Bytes::from_static(b"abc"))).expect("the queue has capacity");
        let outcome = timeout(secs(60), waiting).await.expect("no timeout");
        assert!(matches!(outcome, Err(NotSent::Never(_) | NotSent::Unknown(_))), "{outcome:?}");
        sleep(TIMEOUT).await;
        let events = events.borrow();
        assert_eq!(events[0], "up n001", "{events:?}");
        assert!(events.iter().any(|e| e.starts_with("down n001")), "{events:?}");
        assert!(events.iter().any(|e| e == "dropped n001 Ordered 1 5 the peer is dead"), "{events:?}");
    });
}

#[test]
fn leave_delivers_queued_messages_and_counts_undeliverable_ones() {
    with_cluster(8, Config::lan(), 3, async |world| {
        let heard = serve(&world.nodes[1]);
        let (to, dead) = (world.peer(0, 1), world.peer(0, 2));
        world.kill(2).await;
        let sent: Vec<_> = (0..100).map(|n| to.send(&Alarm(n)).expect("the queue has capacity")).collect();
        let lost: Vec<_> = (0..7).map(|n| dead.send(&Alarm(n)).expect("the queue has capacity")).collect();
        let report = world.nodes[0].leave(secs(4)).await.expect("the node is running");
        assert_eq!((report.announced, report.drained, report.discarded), (true, 100, 7));
        assert_eq!(to.send(&Alarm(0)).err(), Some(SendError::Leaving));
        assert!(join_all(sent).await.iter().all(Result::is_ok));
        let lost = timeout(TIMEOUT, join_all(lost)).await.expect("no timeout");
        assert!(lost.iter().all(|delivery| *delivery == Err(NotSent::Never(Cause::Stopped))), "{lost:?}");
        sleep(ms(10)).await;
        assert_eq!(heard.borrow().len(), 100);
        // The node can send again after it rejoins.
        world.nodes[0].join(&[&addr(1).to_string()]).await.expect("the join succeeds");
        let to = world.peer(0, 1);
        assert_eq!(to.send(&Alarm(1)).expect("the queue has capacity").await, Ok(()));
    });
}

#[test]
fn peers_beyond_the_link_limit_take_turns() {
    with_cluster(10, Config { max_links: 4, ..Config::lan() }, 9, async |world| {
        let heard: Vec<_> = world.nodes.iter().map(serve).collect();
        for round in 1..=2 {
            let fanout = world.nodes[0].send_all(Select::Others, &Alarm(round));
            assert_eq!((fanout.queued, fanout.refused.len()), (8, 0));
            let all = |_: &World| heard[1..].iter().all(|heard| heard.borrow().len() == round as usize);
            world.wait_until(secs(29), all).await.expect("delivery within the link window");
        }
        let up = world.nodes[0].peers().iter().filter(|peer| peer.status().active_since.is_some()).count();
        assert!(up <= 4, "{up}");
        // Incoming links take turns too.
        for from in 1..9 {
            drop(world.peer(from, 0).send(&Alarm(1)).expect("the queue has capacity"));
        }
        let all = |_: &World| heard[0].borrow().len() == 8;
        world.wait_until(secs(29), all).await.expect("delivery within the link window");
    });
}

/// The head of an upload. The result is the number of bytes read, and whether reading ended without an error.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "(u64, bool)")]
struct Store {
    /// Number of bytes after which the handler stops reading.
    at_most: u64,
}

impl Handler<Upload<Store>> for Receiver {
    type Result = ResponseFuture<(u64, bool)>;
    fn handle(&mut self, mut m: Upload<Store>, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async move {
            let mut read = 0;
            while read < m.head.at_most {
                match m.body.next().await {
                    Some(Ok(piece)) => read += piece.len() as u64,
                    Some(Err(_)) => return (read, false),
                    None => return (read, true),
                }
            }
            (read, true)
        })
    }
}

/// Returns a body of `n` chunks of `len` bytes.
fn pieces(n: u64, len: usize) -> impl Stream<Item = io::Result<Bytes>> + Send {
    futures_util::stream::iter((0..n).map(move |_| Ok(Bytes::from(vec![3; len]))))
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "slow without optimization")]
fn upload_of_any_length_arrives_and_is_answered() {
    with_cluster(9, Config::lan(), 2, async |world| {
        let to = world.peer(0, 1);
        let all = Store { at_most: u64::MAX };
        let unserved = to.upload(&all, pieces(1, 1)).await;
        assert_eq!(unserved, Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))));
        let desk = Receiver::default().start();
        world.nodes[1].serve_upload::<Store>(desk.recipient()).expect("the node is running").detach();
        for (n, len) in [(0, 0), (1, 1), (3, 200_000), (500, 64 << 10)] {
            let answer = to.upload(&all, pieces(n, len)).await;
            assert_eq!(answer, Ok((n * len as u64, true)), "{n} pieces of {len} bytes");
        }
        // Once the handler answers, the rest of an endless body is not sent.
        let endless = futures_util::stream::repeat_with(|| Ok(Bytes::from(vec![3; 1000])));
        let some = to.upload(&Store { at_most: 10_000 }, endless).await;
        assert_eq!(some, Ok((10_000, true)));
        // If the body stream fails, the upload is aborted and the handler gets an error.
        let broken = pieces(3, 10).chain(futures_util::stream::iter([Err(io::Error::other("disk"))]));
        assert_eq!(to.upload(&all, broken).await, Err(AskError::Body("disk".into())));
        // The peer crashes during an upload.
        let slow = futures_util::stream::unfold((), async |()| {
            sleep(secs(1)).await;
            Some((Ok(Bytes::from_static(b"x")), ()))
        });
        let uploading = to.upload(&all, Box::pin(slow));
        let dying = async {
            sleep(secs(3)).await;
            world.kill(1).await;
        };
        let (outcome, ()) = tokio::join!(timeout(secs(90), uploading), dying);
        let outcome = outcome.expect("no timeout");
        assert!(matches!(outcome, Err(AskError::NotSent(NotSent::Unknown(_)))), "{outcome:?}");
    });
}

#[test]
fn upload_with_a_stalled_body_is_answered_or_fails_a_minute_after_its_connection() {
    with_cluster(10, Config::lan(), 2, async |world| {
        let to = world.peer(0, 1);
        world.nodes[1]
            .serve_upload::<Store>(Receiver::default().start().recipient())
            .expect("the node is running")
            .detach();
        let still = || pieces(1, 10).chain(futures_util::stream::pending());
        // The handler answers without waiting for the rest of the body.
        for at_most in [0, 10] {
            let answer = timeout(TIMEOUT, to.upload(&Store { at_most }, still())).await;
            assert_eq!(answer.expect("the reply does not wait for the body"), Ok((at_most, true)));
        }

        // The handler waits for more data.
        let begun = Instant::now();
        let stalled = async {
            sleep(secs(91)).await;
            world.nodes[0].faults().pause(&to).expect("the peer is known");
        };
        let uploading = timeout(secs(152), to.upload(&Store { at_most: 11 }, still()));
        let (outcome, ()) = tokio::join!(uploading, stalled);
        assert_eq!(outcome, Ok(Err(AskError::NotSent(NotSent::Unknown(Cause::LinkLost)))));
        assert!(begun.elapsed() >= secs(150), "{:?}", begun.elapsed());
    });
}
