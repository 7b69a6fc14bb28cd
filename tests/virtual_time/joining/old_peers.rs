//! A node refuses peers whose wire version is below that of the baseline. The peers are mocks.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use actix_memberlist::discover::{JoinError, Refusal};
use actix_memberlist::network::{Connection, Network};
use actix_memberlist::{Config, MemberState};
use bytes::Bytes;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::message::{Alive, Message, Remembered, StateHeader};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::state::State;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::malformed::packet;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::names;

const TOO_OLD: u8 = 4;
const BASELINE: u8 = 5;

const ADVICE: &str = "node peer2 runs a release that is too old; upgrade it to 0.1.7 first";

/// Returns settings without probes, to which the mocks would not respond.
fn config() -> Config {
    Config { probe_interval: secs(0), compress_streams: false, ..Config::lan() }
}

/// Returns the record of the live member `peer{i}` at `addr(i)`.
fn peer(i: usize, wire_version: u8) -> Remembered {
    let mut alive = Alive::of(&Member::new(NodeId::new(format!("peer{i}"), 1), addr(i), 1, Instant::now()));
    alive.versions.protocol.max = wire_version;
    Remembered { alive, state: MemberState::Alive }
}

/// Encodes the state of the first of `members`.
fn state(members: &[Remembered], is_join: bool) -> Bytes {
    let Alive { id: from, versions, .. } = members[0].alive.clone();
    let header = StateHeader { from, versions, join: is_join, tentative: false, members: 0, user_len: 0 };
    State::encode(header, members.iter().cloned(), &[])
}

async fn write_frame(stream: &mut Box<dyn Connection>, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_le_bytes(), frame].concat()).await
}

async fn read_frame(stream: &mut Box<dyn Connection>) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; stream.read_u32_le().await? as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

/// Starts a push/pull with node 0 on behalf of the first of `members`, and returns the refusal that it receives.
async fn push_pull(world: &World, members: &[Remembered], is_join: bool) -> Option<Refusal> {
    let endpoint = world.network.bind((members[0].alive.addr.ip(), 0).into()).await.unwrap();
    let mut stream = endpoint.dial(addr(0)).await.unwrap();
    stream.write_all(&Envelope::new("").unwrap().open_stream(StreamKind::PushPull)).await.unwrap();
    write_frame(&mut stream, &state(members, is_join)).await.unwrap();

    let response = read_frame(&mut stream).await.unwrap();
    // Wait for the merge.
    sleep(ms(10)).await;
    State::decode(response.into(), "").unwrap().err()
}

/// Runs the first of `members` as a ready seed. Returns its member list, which the test can change.
async fn start_seed(world: &World, members: Vec<Remembered>) -> Rc<RefCell<Vec<Remembered>>> {
    let endpoint = world.network.bind(members[0].alive.addr).await.unwrap();
    let members = Rc::new(RefCell::new(members));
    let listed = members.clone();
    spawn(async move {
        while let Ok((stream, _)) = poll_fn(|cx| endpoint.poll_accept(cx)).await {
            let members = listed.borrow().clone();
            // The node closes the stream whenever it needs nothing more.
            spawn(async move { drop(serve_push_pull(stream, &members).await) });
        }
    });
    members
}

async fn serve_push_pull(mut stream: Box<dyn Connection>, members: &[Remembered]) -> io::Result<()> {
    let expected = Envelope::new("").unwrap().open_stream(StreamKind::PushPull);
    let mut opening = vec![0; expected.len()];
    stream.read_exact(&mut opening).await?;
    if opening != expected[..] {
        return Ok(());
    }

    let request = State::decode(read_frame(&mut stream).await?.into(), "").unwrap().unwrap();
    write_frame(&mut stream, &state(members, request.header.join)).await?;

    // In the join check, the code 2 means that the seed was ready, and then that its dial has succeeded.
    for _ in 0..2 {
        read_frame(&mut stream).await?;
        write_frame(&mut stream, &[2]).await?;
    }
    Ok(())
}

async fn lone_node() -> World {
    let mut world = World::new(1, config());
    world.start(1).await;
    world
}

#[test]
fn peer_that_dials_is_refused_if_it_is_too_old_and_both_sides_learn_why() {
    for is_join in [true, false] {
        Log::of(async |log| {
            let world = lone_node().await;
            let refusal = push_pull(&world, &[peer(2, TOO_OLD)], is_join).await;
            assert_eq!(refusal, Some(Refusal::Vetoed(ADVICE.into())));
            assert_eq!(world.nodes[0].metrics().dropped["refused_version"], 1);
            assert!(log.with("refused a peer's join")[0].fields.contains("upgrade it to 0.1.7 first"));

            assert_eq!(push_pull(&world, &[peer(1, BASELINE)], is_join).await, None);
            assert_eq!(names(&world.nodes[0]), ["n000", "peer1"]);
        });
    }
}

#[test]
fn peer_that_would_bring_a_live_member_that_is_too_old_cannot_join() {
    paused(async {
        let world = lone_node().await;
        let refusal = push_pull(&world, &[peer(1, BASELINE), peer(2, TOO_OLD)], true).await;
        assert_eq!(refusal, Some(Refusal::Vetoed(ADVICE.into())));
        assert_eq!(names(&world.nodes[0]), ["n000"]);

        let dead = Remembered { state: MemberState::Dead, ..peer(2, TOO_OLD) };
        assert_eq!(push_pull(&world, &[peer(1, BASELINE), dead], true).await, None);
    });
}

#[test]
fn join_fails_if_the_seed_is_too_old() {
    paused(async {
        let world = lone_node().await;
        start_seed(&world, vec![peer(1, BASELINE)]).await;
        start_seed(&world, vec![peer(2, TOO_OLD)]).await;

        let error = world.nodes[0].join(&[&seed(2)]).await.unwrap_err();
        assert_eq!(error, JoinError::Refused(Refusal::TooOld("peer2".into())));
        assert!(error.to_string().contains(ADVICE), "{error}");

        world.nodes[0].join(&[&seed(1)]).await.unwrap();
        assert_eq!(names(&world.nodes[0]), ["n000", "peer1"]);
    });
}

#[test]
fn node_stays_unready_while_its_seed_lists_a_member_that_is_too_old() {
    Log::of(async |log| {
        let mut world = World::new(1, config());
        let members = vec![peer(1, BASELINE), peer(2, TOO_OLD)];
        let listed = start_seed(&world, members.clone()).await;
        world.add(world.builder(0).seeds(seed(1))).await;
        sleep(secs(1)).await;
        // The seed has admitted the node, and therefore includes it in its periodic push/pulls.
        assert_eq!(push_pull(&world, &members, false).await, None);

        let is_ready = |world: &World| world.nodes[0].readiness().is_ready();
        assert_eq!(world.wait_until(secs(120), is_ready).await, None);
        let join_state = world.nodes[0].join_state().to_string();
        assert!(join_state.contains("peer2") && join_state.contains("upgrade it to 0.1.7"), "{join_state}");
        let warnings = log.with("Upgrade the old node");
        assert!(!warnings.is_empty() && log.with("Correct the key").is_empty(), "{warnings:?}");

        listed.borrow_mut()[1] = peer(2, BASELINE);
        world.wait_until(secs(30), is_ready).await.unwrap();
        assert_eq!(names(&world.nodes[0]), ["n000", "peer1", "peer2"]);
    });
}

#[test]
fn member_that_a_peer_admits_later_is_ignored_if_it_is_too_old() {
    Log::of(async |log| {
        let world = lone_node().await;
        let members = [peer(1, BASELINE), peer(2, TOO_OLD), peer(3, BASELINE)];
        assert_eq!(push_pull(&world, &members, false).await, None);

        for member in [peer(4, TOO_OLD), peer(5, BASELINE)] {
            world.network.forge(&packet("", &[Message::Alive(member.alive)]), addr(1), addr(0)).unwrap();
        }
        sleep(ms(10)).await;

        assert_eq!(names(&world.nodes[0]), ["n000", "peer1", "peer3", "peer5"]);
        let warnings = log.with("ignored a member");
        assert_eq!(warnings.len(), 2);
        for (warning, name) in warnings.iter().zip(["peer2", "peer4"]) {
            assert!(warning.fields.contains(name) && warning.fields.contains("upgrade it to 0.1.7 first"));
        }
    });
}
