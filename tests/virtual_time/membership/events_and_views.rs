//! Member events and views. Events have no gaps and reproduce the view, views are immutable, and metadata and
//! tags reach all members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::network::memory::Link;
use actix_memberlist::supervisor::RestartPolicy;
use actix_memberlist::testing::Strikes;
use actix_memberlist::{
    Cluster, Config, Member, MemberEvent, MemberState, NodeEvent, PeerMessage, Replay, StartError,
};
use bytes::Bytes;
use futures_util::StreamExt;
use memberlist_tests::recorder::{node_events, record};
use memberlist_tests::{World, addr, drain, events, ms, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{TIMEOUT, next};

/// Formats the member fields that events report. An incarnation change alone causes no event.
fn seen(member: &Member) -> String {
    let Member { id, addr, state, meta, tags, .. } = member;
    format!("{id} {addr} {state} {meta:?} {tags:?} {}", member.phase())
}

pub(super) fn all_seen<'a>(members: impl Iterator<Item = &'a Arc<Member>>) -> BTreeMap<String, String> {
    members.map(|m| (m.name().to_owned(), seen(m))).collect()
}

/// Reconstructs the member list from events, and checks that no event is missing.
#[derive(Default)]
struct Ledger {
    members: BTreeMap<String, String>,
    rev: Option<u64>,
    kinds: BTreeMap<&'static str, usize>,
}

impl Ledger {
    fn put(&mut self, kind: &'static str, member: &Member) {
        *self.kinds.entry(kind).or_default() += 1;
        self.members.insert(member.name().to_owned(), seen(member));
    }

    fn take_all(&mut self, events: &[MemberEvent]) {
        for event in events {
            self.take(event);
        }
    }

    fn take(&mut self, event: &MemberEvent) {
        let snapshot = matches!(event, MemberEvent::Snapshot(_));
        let next = self.rev.map(|rev| rev + 1);
        assert!(snapshot || next == Some(event.rev()), "expected revision {next:?}, got {event:?}");
        self.rev = Some(event.rev());
        match event {
            MemberEvent::Snapshot(view) => {
                *self.kinds.entry("snapshot").or_default() += 1;
                self.members = all_seen(view.all());
            }
            MemberEvent::Joined { member, .. } => self.put("joined", member),
            MemberEvent::Updated { member, before, .. } => {
                assert_ne!(seen(before), seen(member));
                self.put("updated", member);
            }
            MemberEvent::Suspected { member, .. } => self.put("suspected", member),
            MemberEvent::Refuted { member, .. } => self.put("refuted", member),
            MemberEvent::Left { member, .. } => self.put("left", member),
            MemberEvent::Dead { member, .. } => self.put("dead", member),
            MemberEvent::Reaped { id, .. } => {
                *self.kinds.entry("reaped").or_default() += 1;
                assert!(self.members.remove(id.name()).is_some(), "reaped unknown member {id}");
            }
            other => assert!(matches!(other, MemberEvent::Conflict { .. }), "{other:?}"),
        }
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "slow without optimization")]
fn events_after_a_snapshot_follow_each_other_and_lead_to_the_view() {
    paused(async {
        let config = Config {
            subscriber_queue_depth: 100_000,
            dead_retention: secs(20),
            left_retention: secs(20),
            ..Config::lan()
        };
        let mut world = World::cluster(1, config, 6).await;
        let mut streams = [Replay::Snapshot, Replay::Snapshot].map(|replay| events(&world.nodes[0], replay));
        sleep(secs(1)).await;
        world.network.set_default(Link { loss: 0.35, ..Link::default() });
        let mut ledger = Ledger::default();
        for round in 0..12 {
            world.nodes[1].set_meta(format!("{round}").into()).await.expect("the node is running");
            world.start(1).await;
            let newest = world.nodes.last().expect("a node was started");
            let _ = newest.join(&[&seed(0), &seed(1)]).await;
            sleep(secs(10)).await;
            if round % 2 == 0 {
                newest.leave(secs(1)).await.map(drop).expect("the node is running")
            }
            newest.shutdown().await;
            sleep(secs(10)).await;
            // A paused member is suspected, and refutes the suspicion.
            world.network.pause(addr(3));
            sleep(secs(4)).await;
            world.network.resume(addr(3));
            sleep(secs(10)).await;
            ledger.take_all(&drain(&mut streams[0]).await);
        }
        world.network.set_default(Link::default());
        sleep(secs(60)).await;
        ledger.take_all(&drain(&mut streams[0]).await);
        let view = world.nodes[0].view();
        assert_eq!(ledger.rev, Some(view.rev()));
        assert_eq!(ledger.members, all_seen(view.all()));
        let kinds: Vec<_> = ledger.kinds.keys().copied().collect();
        let all = ["dead", "joined", "left", "reaped", "refuted", "snapshot", "suspected", "updated"];
        assert_eq!(kinds, all, "the run did not produce every kind of event: {:?}", ledger.kinds);
        assert_eq!(ledger.kinds["snapshot"], 1);

        // A subscriber that only reads at the end gets the same events.
        let mut late = Ledger::default();
        late.take_all(&drain(&mut streams[1]).await);
        assert_eq!((late.rev, late.members, late.kinds), (ledger.rev, ledger.members, ledger.kinds));
    });
}

#[test]
fn replay_of_events_gives_each_living_member_and_no_replay_gives_none() {
    paused(async {
        let world = World::cluster(2, Config::lan(), 5).await;
        world.all_serve().await;
        world.kill(4).await;
        assert!(world.wait_until(secs(60), |w| w.state(0, 4) == Some(MemberState::Dead)).await.is_some());
        let rev = world.nodes[0].view().rev();
        let mut replayed = events(&world.nodes[0], Replay::Events);
        let mut nothing = events(&world.nodes[0], Replay::None);
        sleep(ms(10)).await;
        world.nodes[3].set_tag("role", "web").await.expect("the node is running");
        sleep(secs(1)).await;

        let replayed = drain(&mut replayed).await;
        let (first, [MemberEvent::Updated { rev: next, .. }]) = replayed.split_at(4) else {
            panic!("{replayed:?}")
        };
        let name = |event| match event {
            &MemberEvent::Joined { rev: r, ref member, .. } if r == rev => member.name(),
            other => panic!("{other:?}"),
        };
        let names: BTreeSet<_> = first.iter().map(name).collect();
        assert!(names.into_iter().eq(["n000", "n001", "n002", "n003"]), "{first:?}");
        assert_eq!(*next, rev + 1);
        let told = drain(&mut nothing).await;
        assert!(matches!(&told[..], [MemberEvent::Updated { rev: r, .. }] if *r == rev + 1), "{told:?}");
    });
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "slow without optimization")]
fn subscriber_that_never_reads_costs_little_and_gets_a_snapshot_later() {
    const DEPTH: usize = 16;
    const UPDATES: usize = 2100;
    paused(async {
        let config = Config { subscriber_queue_depth: DEPTH, gossip_interval: ms(20), ..Config::lan() };
        let world = World::cluster(27, config, 2).await;
        let (reader, writer) = (&world.nodes[0], &world.nodes[1]);
        let mut stream = events(reader, Replay::Snapshot);
        let mut records: Vec<Weak<Member>> = Vec::new();
        let update = async |text: String| {
            writer.set_meta(text.clone().into()).await.expect("the node is running");
            let known = |w: &World| w.nodes[0].view().get("n001").is_some_and(|m| m.meta == text);
            assert!(world.wait_until(secs(5), known).await.is_some(), "{text}");
            reader.view().get("n001").map(Arc::downgrade)
        };
        for i in 0..UPDATES {
            records.extend(update(format!("{i}")).await);
        }
        let held = records.iter().filter(|record| record.strong_count() > 0).count();
        assert!(held <= DEPTH + 4, "{held} of {} old records are held", records.len());
        assert!(reader.metrics().dropped["subscriber_lagged"] > 0);

        let first = stream.next().await;
        assert!(matches!(&first, Some(MemberEvent::Snapshot(view)) if view.rev() > 2000), "{first:?}");
        let mut ledger = Ledger::default();
        ledger.take_all(first.as_slice());
        let waiting = drain(&mut stream).await;
        assert!(waiting.len() <= DEPTH, "{} events waited", waiting.len());
        ledger.take_all(&waiting);
        for i in 0..5 {
            update(format!("more {i}")).await;
        }
        ledger.take_all(&drain(&mut stream).await);
        assert_eq!(ledger.kinds["snapshot"], 1);
        assert!(ledger.kinds["updated"] >= 5);
        assert_eq!(ledger.rev, Some(reader.view().rev()));
        assert_eq!(ledger.members, all_seen(reader.view().all()));
    });
}

#[test]
fn view_and_its_members_never_change_under_their_reader() {
    paused(async {
        let mut world = World::cluster(23, Config::lan(), 5).await;
        let view = world.nodes[0].view();
        let members: Vec<Arc<Member>> = view.all().cloned().collect();
        let picture =
            || (view.rev(), view.alive_count(), format!("{:?}", view.local()), format!("{members:?}"));
        let before = picture();

        world.start(1).await;
        world.nodes[5].join(&[&seed(0)]).await.expect("the join succeeds");
        world.nodes[0].set_meta("own".into()).await.expect("the node is running");
        world.nodes[1].set_meta("of another".into()).await.expect("the node is running");
        world.nodes[2].leave(secs(1)).await.expect("the node is running");
        world.kill(3).await;
        sleep(secs(60)).await;
        let now = world.nodes[0].view();
        let state = |of: usize| now.get(&format!("n{of:03}")).map(|m| m.state);
        assert_eq!((state(2), state(3)), (Some(MemberState::Left), Some(MemberState::Dead)));
        assert_eq!(now.local().meta, "own");
        assert!(now.rev() > view.rev());
        assert_eq!(picture(), before);
        assert!(view.get("n005").is_none());
        assert!(members.iter().all(|m| view.get(m.name()).is_some_and(|held| Arc::ptr_eq(held, m))));
    });
}

#[test]
fn metadata_and_tags_reach_everybody() {
    paused(async {
        let world = World::cluster(3, Config::lan(), 10).await;
        let mut seen = events(&world.nodes[9], Replay::None);
        world.nodes[0].set_meta(Bytes::from_static(b"meta")).await.expect("within the size limit");
        world.nodes[0].set_tags([("role".into(), "web".into())].into()).await.expect("within the size limit");
        let has = |world: &World| {
            world.nodes.iter().all(|node| {
                node.view().get("n000").is_some_and(|m| m.meta == "meta" && m.tags.contains_key("role"))
            })
        };
        world.wait_until(TIMEOUT, has).await.expect("all nodes see the update");
        assert!(matches!(seen.next().await, Some(MemberEvent::Updated { .. })));
        let error = world.nodes[0].set_meta(vec![0; 513].into()).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "the tags and metadata, or the ping payload, are too large: 524 bytes (max 512)"
        );
    });
}

#[test]
fn node_reports_restarts_of_its_actors_and_its_own_end() {
    paused(async {
        let world = World::new(
            4,
            Config {
                restarts: RestartPolicy { immediate: 1, delayed_before_all: 1, ..RestartPolicy::default() },
                ..Config::lan()
            },
        );
        let strikes = Strikes::default();
        let node = world.builder(0).strikes(strikes.clone()).start().await.expect("the node starts");
        let mut told = node_events(&node);
        let mut stream = events(&node, Replay::None);
        let mut restarted = 0;
        loop {
            strikes.arm(("NodeState", "update"));
            let _ = node.set_meta(Bytes::new()).await;
            match next(&mut told).await {
                NodeEvent::Restarted { actor: "NodeState", nth, panic } => {
                    restarted += 1;
                    assert_eq!(nth, restarted);
                    assert!(panic.starts_with("struck: NodeState at update at "), "{panic}");
                }
                NodeEvent::GaveUp { actor: "NodeState" } => break,
                other => panic!("{other:?}"),
            }
        }
        assert!(matches!(next(&mut told).await, NodeEvent::Stopped));
        assert!(told.recv().await.is_none());
        assert!(restarted >= 3, "only {restarted} restarts before the node stopped");
        assert!(stream.next().await.is_none(), "the event stream ends");
        assert!(node.set_meta(Bytes::new()).await.is_err());
    });
}

#[test]
fn events_lost_in_a_panic_are_replaced_by_a_snapshot() {
    paused(async {
        let world = World::new(6, Config::lan());
        let strikes = Strikes::default();
        let node = world.builder(0).strikes(strikes.clone()).start().await.expect("the node starts");
        let mut seen = events(&node, Replay::None);
        for round in 1..4 {
            if round == 2 {
                strikes.arm(("Delegates", "events"));
            }
            node.set_meta(Bytes::from(vec![round])).await.expect("within the size limit");
            match seen.next().await {
                Some(MemberEvent::Updated { rev, member, .. }) => {
                    assert!(round != 2 && member.meta == [round][..]);
                    assert_eq!(rev, u64::from(round) + 1);
                }
                Some(MemberEvent::Snapshot(view)) => {
                    assert!(round == 2 && view.local().meta == [2][..]);
                    assert_eq!(view.rev(), 3);
                }
                other => panic!("{other:?}"),
            }
        }
    });
}

#[test]
fn concurrent_metadata_and_tag_updates_share_one_size_limit() {
    paused(async {
        let world = World::cluster(7, Config::lan(), 2).await;
        let node = &world.nodes[0];
        let tags = [("k".to_owned(), "v".repeat(400))].into();
        let both = futures_util::future::join(node.set_meta(vec![0; 400].into()), node.set_tags(tags)).await;
        assert!(both.0.is_ok() && both.1.is_err(), "{both:?}");
        let has = |world: &World| world.nodes[1].view().get("n000").is_some_and(|m| m.meta.len() == 400);
        world.wait_until(TIMEOUT, has).await.expect("the peer sees the update");
    });
}

#[derive(Debug, Clone, PartialEq, Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Hello(u32);

impl PeerMessage for Hello {
    const KIND: &'static str = "hello/1";
}

#[test]
fn handlers_given_to_the_builder_miss_no_message_and_no_event() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        world.start(1).await;
        // Sends `Hello` to each new member as soon as it joins.
        struct Greeter(Cluster);
        impl Actor for Greeter {
            type Context = Context<Self>;
        }
        impl Handler<MemberEvent> for Greeter {
            type Result = ();
            fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
                if let MemberEvent::Joined { member, .. } = event {
                    let peer = self.0.peer(&member.id).expect("the peer is known");
                    peer.cast(&Hello(1)).expect("the call is accepted");
                    drop(peer.send(&Hello(2)).expect("the call is accepted"));
                }
            }
        }
        let greeter = Greeter(world.nodes[0].clone()).start();
        world.nodes[0].subscribe(greeter.recipient(), Replay::None).expect("the node is running").detach();

        let (hellos, hello) = record::<Hello>();
        let (events, event) = record::<MemberEvent>();
        let builder =
            world.builder(1).serve::<Hello>(hello.recipient()).subscribe(event.recipient(), Replay::Snapshot);
        world.add(builder.seeds(seed(0))).await;
        world.wait_until(TIMEOUT, |_| hellos.borrow().len() == 2).await.expect("both arrive");
        let events = events.borrow();
        assert!(matches!(&events[0], MemberEvent::Snapshot(view) if view.alive_count() == 1), "{events:?}");
        let MemberEvent::Joined { member, .. } = &events[1] else { panic!("{events:?}") };
        assert_eq!(member.name(), "n000");
    });
}

#[test]
fn stopped_handler_actor_fails_the_start() {
    paused(async {
        let world = World::new(2, Config::lan());
        let (_, actor) = record::<Hello>();
        let to = actor.recipient();
        let gone =
            std::thread::spawn(|| actix::System::new().block_on(async { record::<Hello>().1.recipient() }));
        let gone = gone.join().expect("an actor whose system has ended");
        let started = world.builder(0).serve::<Hello>(to).serve::<Hello>(gone).start().await;
        let error = started.expect_err("one actor has stopped");
        assert!(matches!(&error, StartError::ActorStopped(purpose) if purpose == "hello/1"), "{error}");
        assert!(error.to_string().contains("actix system"), "{error}");
    });
}
