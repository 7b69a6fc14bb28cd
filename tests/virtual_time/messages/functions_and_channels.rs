//! Async functions and channels as handlers, instead of actors.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use actix::Message;
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{
    AskError, Config, MemberEvent, PeerMessage, Replay, Until, channel, concurrent_handler_fn, handler_fn,
};
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{WAIT_LIMIT, local, started};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

#[derive(Debug, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Double(u32);

#[derive(Debug, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "functions_and_channels.Note/1")]
struct Note(u32);

#[test]
fn function_gets_one_message_after_the_other_in_order() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let notes = seen.clone();
        let handler = handler_fn(async move |note: FromPeer<Note>| {
            // Later messages sleep less, so they would overtake if calls ran concurrently.
            sleep(ms(u64::from(200 - note.msg.0))).await;
            notes.lock().unwrap().push(note.msg.0);
        });
        world.nodes[1].serve_from(handler).unwrap().detach();
        let peer = world.peer(0, 1);
        (0..199).for_each(|n| drop(peer.send(&Note(n)).unwrap()));
        peer.ask(&Note(199), secs(60)).await.unwrap();
        assert_eq!(*seen.lock().unwrap(), Vec::from_iter(0..200));
    });
}

#[test]
fn concurrent_function_runs_up_to_its_limit() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let handler = concurrent_handler_fn(10, async |Double(n)| {
            sleep(secs(1)).await;
            2 * n
        });
        world.nodes[1].serve(handler).unwrap().detach();
        let (peer, start) = (&world.peer(0, 1), Instant::now());
        let answers = join_all((0..30).map(|n| async move { peer.ask(&Double(n), secs(60)).await })).await;
        assert_eq!(answers, Vec::from_iter((0..30).map(|n| Ok(2 * n))));
        assert_eq!(start.elapsed().as_secs(), 3);
    });
}

#[test]
fn panic_of_a_function_costs_one_message_and_is_logged() {
    Log::of(async |log| {
        let world = World::cluster(3, Config::lan(), 2).await;
        world.nodes[1].serve(handler_fn(async |Double(n)| 12 / n)).unwrap().detach();
        let peer = world.peer(0, 1);
        assert_eq!(peer.ask(&Double(0), secs(1)).await, Err(AskError::HandlerGone));
        assert_eq!(peer.ask(&Double(3), secs(1)).await, Ok(4));
        assert_eq!(log.with("message handler panicked; some messages were lost").len(), 1);
    });
}

#[test]
fn function_and_channel_begin_no_request_after_its_deadline() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let (peer, calls) = (world.peer(0, 1), Arc::new(AtomicU32::new(0)));
        let counted = calls.clone();
        let slow = handler_fn(async move |Note(_)| {
            counted.fetch_add(1, SeqCst);
            sleep(secs(5)).await;
        });
        world.nodes[1].serve(slow).unwrap().detach();
        let late = join_all([peer.ask(&Note(0), secs(1)), peer.ask(&Note(1), secs(1))]).await;
        assert_eq!(late, [Err(AskError::Timeout), Err(AskError::Timeout)]);
        peer.ask(&Note(2), secs(60)).await.unwrap();
        assert_eq!(calls.load(SeqCst), 2);

        let (to, mut requests) = channel();
        world.nodes[1].serve::<Double>(to).unwrap().detach();
        assert_eq!(peer.ask(&Double(1), secs(1)).await, Err(AskError::Timeout));
        sleep(secs(1)).await;
        peer.send(&Double(2)).unwrap().await.unwrap();
        assert_eq!(requests.recv().await.unwrap().0.0, 2);
    });
}

#[test]
fn channel_answers_or_drops_requests_and_ends_with_its_node() {
    with_cluster(5, Config::lan(), 2, async |world| {
        let ((to, mut doubles), (notes_to, mut notes)) = (channel(), channel());
        world.nodes[1].serve(to).unwrap().detach();
        world.nodes[1].serve::<Note>(notes_to).unwrap().detach();
        let peer = world.peer(0, 1);
        let asks = async {
            assert_eq!(peer.ask(&Double(4), secs(1)).await, Ok(8));
            assert_eq!(peer.ask(&Double(5), secs(1)).await, Err(AskError::HandlerGone));
            assert_eq!(peer.ask(&Note(0), secs(1)).await, Ok(()));
        };
        let answers = async {
            let (Double(n), responder) = doubles.recv().await.unwrap();
            responder.send(2 * n);
            drop(doubles.recv().await);
            drop(notes.recv().await);
        };
        tokio::join!(asks, answers);
        world.kill(1).await;
        assert!(doubles.recv().await.is_none());
    });
}

#[test]
fn channel_takes_member_events() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let (to, mut events) = channel();
        let _subscription = world.nodes[0].subscribe(to, Replay::None).unwrap();
        world.nodes[1].leave(secs(1)).await.unwrap();
        assert!(matches!(events.recv().await, Some((MemberEvent::Left { .. }, _))));
    });
}

mod real_time {
    use super::*;

    #[test]
    fn function_runs_on_plain_tokio() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let a = started(local("a").serve(handler_fn(async |Double(n)| 2 * n))).await;
            let b = started(local("b").seeds(a.view().local().addr)).await;
            assert!(b.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
            assert_eq!(b.peers()[0].ask(&Double(21), WAIT_LIMIT).await, Ok(42));
        });
    }
}
