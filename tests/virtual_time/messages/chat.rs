//! The chat of the manual, whose sessions join their room again without polling.

use std::time::Duration;

use actix_memberlist::{Config, MemberState};
use actix_memberlist_services::Services;
use futures_util::future::join_all;
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::recorder::node_events;
use memberlist_tests::{World, addr, paused, secs};
use tokio::time::sleep;

mod actors {
    include!("chat/actors.rs");

    #[derive(Message)]
    #[rtype(result = "usize")]
    pub(super) struct CountSessions;

    impl Handler<CountSessions> for Room {
        type Result = usize;

        fn handle(&mut self, _: CountSessions, _: &mut Context<Self>) -> usize {
            self.sessions.len()
        }
    }

    /// Does what the manual's `main` does, and returns the replica's room.
    pub(super) fn start(node: Cluster, services: Services) -> Recipient<CountSessions> {
        let room = Room { node: node.clone(), sessions: HashMap::new() }.start();
        let candidate = services.clone();
        let own_room = room.clone();
        super::spawn(async move {
            while let Ok(claim) = candidate.stand_by::<ToRoom>("room", own_room.clone()).await {
                claim.ended().await;
            }
        });

        let named_room = services.recipient("room", Duration::from_secs(5)).unwrap();
        Session { node, services, room: named_room, exposed: None }.start();
        room.recipient()
    }
}

const NODES: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Outage {
    UnplugsRoom,
    UnplugsSession,
    /// The session's connections survive, so its next message can pass its refutation.
    FreezesSession,
    MutesSession,
}

/// Starts a chat, cuts off one node for `duration`, and returns the number of sessions in the room 30 s later.
async fn sessions_after_outage(seed: u64, outage: Outage, duration: Duration) -> usize {
    let world = World::cluster(seed, Config::lan(), NODES).await;
    let services = join_all(world.nodes.iter().map(async |node| Services::start(node).await.unwrap())).await;
    let rooms: Vec<_> =
        (0..NODES).map(|i| actors::start(world.nodes[i].clone(), services[i].clone())).collect();
    let holder = || {
        let entries = services[0].list("room").unwrap();
        let [entry] = &entries[..] else { panic!("seed {seed}: {entries:?}") };
        world.nodes.iter().position(|node| node.view().local().id == *entry.node()).unwrap()
    };
    sleep(secs(20)).await;
    assert_eq!(rooms[holder()].send(actors::CountSessions).await, Ok(NODES), "seed {seed}");

    let session = addr((holder() + 1) % NODES);
    match outage {
        Outage::UnplugsRoom => world.network.unplug(addr(holder())),
        Outage::UnplugsSession => world.network.unplug(session),
        Outage::FreezesSession => world.network.freeze(session),
        Outage::MutesSession => (0..NODES).for_each(|i| world.network.cut(session, addr(i))),
    }
    sleep(duration).await;
    world.network.thaw(session);
    world.network.heal();
    sleep(secs(30)).await;
    rooms[holder()].send(actors::CountSessions).await.unwrap()
}

#[test]
fn manual_shows_the_tested_chat() {
    assert!(include_str!("../../../docs/reference/from-actors.md").contains(include_str!("chat/actors.rs")));
}

#[test]
fn every_session_is_back_in_the_room_after_an_outage() {
    let outages = [Outage::UnplugsRoom, Outage::UnplugsSession, Outage::FreezesSession, Outage::MutesSession];
    for seed in seeds(0..2) {
        for (outage, seconds) in
            outages.iter().flat_map(|outage| [4, 6, 10, 60].map(|seconds| (*outage, seconds)))
        {
            let sessions = paused(sessions_after_outage(seed, outage, secs(seconds)));
            assert_eq!(sessions, NODES, "seed {seed}: {outage:?} for {seconds} s");
        }
    }
}

#[test]
fn node_that_was_declared_dead_publishes_one_event() {
    for seed in seeds(0..5) {
        paused(async {
            let world = World::cluster(seed, Config::lan(), NODES).await;
            let mut events = [3, 4].map(|i| node_events(&world.nodes[i]));
            sleep(secs(5)).await;
            world.network.unplug(addr(3));
            sleep(secs(10)).await;
            assert_eq!(world.state(0, 3), Some(MemberState::Dead), "seed {seed}");
            world.network.plug_in(addr(3));
            sleep(secs(60)).await;

            let deaths = events.each_mut().map(|events| {
                let events = std::iter::from_fn(|| events.try_recv().ok());
                events.filter(|event| event.kind() == "declared_dead").count()
            });
            assert_eq!(deaths, [1, 0], "seed {seed}");
        });
    }
}
