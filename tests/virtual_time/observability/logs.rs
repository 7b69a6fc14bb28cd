//! Log contents and rate limiting.

use actix::{Actor, ActorContext, Context, Handler};
use actix_memberlist::discover::JoinError;
use actix_memberlist::network::Network;
use actix_memberlist::{AskError, Broadcast, Cluster, Config, MemberEvent, MemberState, PeerMessage, Replay};
use actix_memberlist_services::Services;
use futures_util::future::join_all;
use memberlist_protocol::wire::message::{Message, Nack};
use memberlist_tests::forged::packet;
use memberlist_tests::log::{Line, Log};
use memberlist_tests::{World, addr, drain, events, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;
use tracing::Level;

/// Sends `times` copies of a datagram to node 0, and waits until all have been read.
async fn flood(world: &World, datagram: &[u8], times: u64) {
    let stranger = world.network.bind(addr(400)).await.expect("a free address");
    let before = world.nodes[0].metrics().packets_received;
    for i in 0..times {
        stranger.try_send(datagram, addr(0)).expect("the queue has capacity");
        if i % 16 == 15 {
            sleep(ms(1)).await;
        }
    }
    let read = |w: &World| w.nodes[0].metrics().packets_received >= before + times;
    assert!(world.wait_until(secs(20), read).await.is_some());
}

#[test]
fn bad_packets_are_logged_once_and_summarized_after_a_minute() {
    Log::of(|log| async move {
        let mut world = World::new(42, Config::lan());
        world.start(1).await;
        world.all_serve().await;
        log.clear();
        flood(&world, b"GET / HTTP/1.1\r\n\r\n", 10_000).await;
        assert_eq!(world.nodes[0].metrics().dropped["foreign"], 10_000);
        let loud = |log: &Log| log.lines().into_iter().filter(|l| l.level < Level::TRACE).collect::<Vec<_>>();
        let said = loud(&log);
        assert_eq!(said.len(), 1, "{said:?}");
        assert_eq!(said[0].level, Level::WARN);
        assert!(said[0].text.starts_with("packet dropped: unknown protocol"), "{said:?}");
        assert!(said[0].fields.contains("node=n000 from=10.0.1.151:7946"), "{said:?}");
        log.clear();
        sleep(secs(61)).await;
        let said = loud(&log);
        assert_eq!(said.len(), 1, "{said:?}");
        assert!(said[0].text.starts_with("suppressed 9999 similar log lines in the last 60 s"), "{said:?}");
        assert_eq!(world.nodes[0].metrics().log_lines_left_out, 9_999);
        log.clear();
        sleep(secs(300)).await;
        assert!(log.lines().is_empty(), "{:?}", log.lines());
    });
}

#[test]
fn dropped_packets_are_summed_up_by_kind_when_the_node_stops() {
    Log::of(|log| async move {
        let mut world = World::new(43, Config::lan());
        world.nodes.push(world.builder(0).label("ours").start().await.expect("the node starts"));
        flood(&world, b"GET / HTTP/1.1\r\n\r\n", 50).await;
        flood(&world, &packet("theirs", &Message::Nack(Nack { seq: 1 })), 50).await;
        assert_eq!(log.with("packet dropped").len(), 2);
        let label = log.with("check that all nodes have the same label");
        assert_eq!(label.len(), 1, "{:?}", log.lines());
        // Dropped streams and dropped packets are logged separately.
        let stranger = world.network.bind(addr(401)).await.expect("a free address");
        for _ in 0..20 {
            let mut stream = stranger.dial(addr(0)).await.expect("the node is listening");
            let _ = stream.write_all(&[0xff; 64]).await;
            sleep(ms(10)).await;
        }
        assert_eq!(log.with("stream dropped: unknown protocol").len(), 1, "{:?}", log.lines());
        world.nodes[0].shutdown().await;
        assert_eq!(log.with("suppressed 49 similar log lines").len(), 2, "{:?}", log.lines());
        assert_eq!(log.with("suppressed 19 similar log lines").len(), 1, "{:?}", log.lines());
    });
}

#[test]
fn refused_joins_and_taken_names_are_logged_once() {
    Log::of(|log| async move {
        let mut world = World::new(44, Config::lan());
        world.start(1).await;
        let rival = Cluster::builder("n000").bind_addr(addr(9)).plaintext().network(world.network.clone());
        let rival = rival.arbiter(actix::Arbiter::current()).rng_seed(1).without_watchdog().start().await;
        let rival = rival.expect("the node starts");
        for _ in 0..10 {
            assert!(matches!(rival.join(&["10.0.0.1:7946"]).await, Err(JoinError::Refused(_))));
        }
        let said: Vec<_> =
            log.with("refused a peer").into_iter().filter(|l| l.level == Level::WARN).collect();
        assert_eq!(said.len(), 1, "{said:?}");
        assert!(said[0].fields.contains("another member of that name is alive"), "{said:?}");
        rival.shutdown().await;
    });
}

/// Returns the log message and member ID expected for an event.
fn expected(event: &MemberEvent) -> Option<(String, String)> {
    let (text, id) = match event {
        MemberEvent::Joined { member, .. } => ("joined", &member.id),
        MemberEvent::Updated { member, .. } => ("updated", &member.id),
        MemberEvent::Suspected { member, .. } => ("suspected", &member.id),
        MemberEvent::Refuted { member, .. } => ("refuted the suspicion", &member.id),
        MemberEvent::Left { member, .. } => ("left", &member.id),
        MemberEvent::Dead { member, .. } => ("dead", &member.id),
        MemberEvent::Reaped { id, .. } => ("forgotten", id),
        _ => return None,
    };
    Some((text.to_owned(), id.to_string()))
}

#[test]
fn changes_of_members_are_each_one_log_line_with_the_cause() {
    Log::of(|log| async move {
        let mut world = World::new(45, Config { dead_retention: secs(90), ..Config::lan() });
        world.start(5).await;
        let mut watch = events(&world.nodes[0], Replay::None);
        world.join(1..5).await;
        world.all_see(5, secs(30)).await;
        world.nodes[1].set_meta("new".into()).await.expect("the queue has capacity");
        world.nodes[1]
            .set_tags([("zone".into(), "b\u{202e}".into())].into())
            .await
            .expect("the queue has capacity");
        // A non-member suspects node 2, which refutes the suspicion.
        world.accuse(0, 2, "a\u{202e} stranger");
        sleep(secs(10)).await;
        let _ = world.nodes[3].leave(secs(5)).await;
        world.kill(4).await;
        let gone = |w: &World| w.state(0, 4).is_none() && w.state(0, 3) == Some(MemberState::Left);
        assert!(world.wait_until(secs(200), gone).await.is_some());

        let told: Vec<_> = drain(&mut watch).await.iter().filter_map(expected).collect();
        let lines = log.with("node=n000 ").into_iter().filter(|l| l.level == Level::INFO);
        let (own, lines): (Vec<_>, Vec<_>) = lines.partition(|l| l.text.starts_with("the node has"));
        assert_eq!(
            Vec::from_iter(own.iter().map(|l| &*l.text)),
            ["the node has started", "the node has joined its cluster"]
        );
        let said: Vec<_> = lines
            .into_iter()
            .map(|l| {
                let member = l.fields.split("member=").nth(1).and_then(|rest| rest.split(' ').next());
                (l.text.clone(), member.unwrap_or_default().to_owned())
            })
            .collect();
        assert_eq!(said, told);
        let kinds = ["joined", "updated", "suspected", "refuted the suspicion", "left", "dead", "forgotten"];
        for kind in kinds {
            assert!(told.iter().any(|(text, _)| text == kind), "{kind} did not happen: {told:?}");
        }
        for (kind, details) in [
            ("updated", "meta 0 -> 3 bytes"),
            ("updated", "tags [zone]"),
            ("suspected", r"by=a\u{202e} stranger evidence=reported by gossip, without evidence"),
            ("dead", "confirmed_by=["),
            ("forgotten", "source=\"time\""),
            ("joined", "source=\"state of a peer\""),
        ] {
            let mut lines = log.with(kind);
            lines.retain(|line| line.fields.contains("node=n000 "));
            let has_them = |line: &Line| line.fields.contains(details) || line.text.contains(details);
            assert!(lines.iter().any(has_them), "{kind}, {details}: {lines:?}");
        }
    });
}

#[test]
fn packets_are_logged_at_no_higher_level_than_trace() {
    Log::of(|log| async move {
        let world = World::cluster(46, Config::lan(), 5).await;
        sleep(secs(20)).await;
        log.clear();
        let before = world.nodes[0].metrics().packets_received;
        for _ in 0..20 {
            world.nodes[0].broadcast_bytes(Broadcast::new("x")).expect("the call is accepted");
            sleep(secs(3)).await;
        }
        assert!(world.nodes[0].metrics().packets_received > before + 60);
        let loud: Vec<_> = log.lines().into_iter().filter(|l| l.level < Level::TRACE).collect();
        assert!(loud.is_empty(), "{loud:?}");
        assert!(!log.lines().is_empty(), "trace lines are captured");
    });
}

#[derive(Clone, Copy, Debug, actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "order/1")]
enum Order {
    Work,
    Stop,
    Panic,
}

struct Worker;

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Order> for Worker {
    type Result = ();
    fn handle(&mut self, order: Order, ctx: &mut Context<Self>) {
        match order {
            Order::Work => {}
            Order::Stop => ctx.stop(),
            Order::Panic => panic!("injected panic"),
        }
    }
}

#[test]
fn handler_that_panics_is_one_warning_and_one_that_stops_is_none() {
    for last in [Order::Panic, Order::Stop] {
        Log::of(|log| async move {
            let world = World::cluster(1, Config::lan(), 2).await;
            let peer = world.nodes[1].peers()[0].clone();
            // The second round uses a new actor, whose panic is logged too.
            for round in 1..=2 {
                world.nodes[0].serve::<Order>(Worker.start().recipient()).unwrap().detach();
                let orders = [Order::Work, last, Order::Work, Order::Work];
                let told = join_all(orders.iter().map(|order| peer.ask(order, secs(5)))).await;
                assert_eq!((&told[0], &told[3]), (&Ok(()), &Err(AskError::HandlerGone)), "{last:?}");
                sleep(secs(61)).await;
                let panics = if matches!(last, Order::Panic) { round } else { 0 };
                let lines = log.with("message handler panicked");
                assert_eq!(lines.len(), panics, "{last:?}: {lines:?}");
                let fits =
                    |line: &Line| line.level == Level::WARN && line.fields.contains("kind=\"order/1\"");
                assert!(lines.iter().all(fits), "{lines:?}");
            }
            assert!(log.with("similar log lines").is_empty(), "{:?}", log.lines());
        });
    }
}

#[test]
fn registered_actor_that_stops_is_logged_and_a_withdrawn_one_is_not() {
    Log::of(|log| async move {
        let world = World::cluster(2, Config::lan(), 2).await;
        let here = Services::start(&world.nodes[0]).await.unwrap();
        let there = Services::start(&world.nodes[1]).await.unwrap();
        there.register::<Order>("cache", Worker.start()).unwrap().detach();
        let withdrawn = there.register::<Order>("other", Worker.start()).unwrap();
        sleep(secs(1)).await;
        drop(withdrawn);
        let cache = here.recipient::<Order>("cache", secs(5)).unwrap();
        assert!(cache.send(Order::Panic).await.is_err());
        sleep(secs(1)).await;
        let panicked = log.with("message handler panicked");
        assert!(panicked.len() == 1 && panicked[0].fields.contains("name=\"cache\""), "{panicked:?}");
        let stopped = log.with("registered actor stopped");
        assert_eq!(stopped.len(), 1, "{stopped:?}");
        let (line, fields) = (&stopped[0], ["node=n001", "name=cache ", "kind=\"order/1\""]);
        assert!(fields.iter().all(|field| line.fields.contains(field)), "{line:?}");
        assert_eq!(line.level, Level::INFO);
    });
}
