//! Large broadcasts that some members refuse. The sender gets the reason and logs those members. All other
//! members receive the broadcast.

use std::time::Duration;

use actix::Message;
use actix_memberlist::{Cause, Cluster, Config, NotSent, PeerMessage, Until};
use bytes::Bytes;
use memberlist_tests::log::Log;
use memberlist_tests::recorder::record_slowly;
use memberlist_tests::{World, ms, secs, seed};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::listener::TIMEOUT;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Blob(Bytes);

/// How a member reacts to a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Member {
    Takes,
    IsTooSmall,
    IsBusy,
    HasNoHandler,
}

const MEMBERS: [Member; 4] = [Member::Takes, Member::IsTooSmall, Member::IsBusy, Member::HasNoHandler];

/// A number of messages of 5,000 bytes that exceeds the 4 MiB of a busy member's handler.
const MANY: usize = 3000;

/// Returns the result that the sender should get.
fn outcome(members: &[Member]) -> Result<(), NotSent> {
    let never = |cause| Err(NotSent::Never(cause));
    let any = |member| members.contains(&member);
    match () {
        () if any(Member::IsTooSmall) => never(Cause::TooLarge),
        () if any(Member::IsBusy) => never(Cause::Busy),
        () if any(Member::Takes) => Ok(()),
        () => never(Cause::NoHandler),
    }
}

async fn broadcast(log: Log, number: u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(number);
    let len = rng.random_range(4_000..200_000);
    let members: Vec<_> = (0..rng.random_range(1..5)).map(|_| MEMBERS[rng.random_range(0..4)]).collect();
    let small = rng.random_range(1024..len - 1000);
    println!("seed {number}: {len} bytes, small limit {small}, members {members:?}");

    let mut world = World::new(number, Config::lan());
    world.start(1).await;
    let mut received = Vec::new();
    for (i, member) in members.iter().enumerate() {
        let max_message_size = if *member == Member::IsTooSmall { small } else { 1 << 20 };
        let config = Config { max_message_size, total_queue_bytes: 1024, ..Config::lan() };
        let builder = world.builder(i + 1).config(config);
        let node = builder.seeds([seed(0)]).start().await.unwrap();
        // A busy handler does not finish its first message in time.
        let (got, handler) =
            record_slowly(if *member == Member::IsBusy { secs(1_000_000) } else { Duration::ZERO });
        if *member != Member::HasNoHandler {
            node.serve::<Blob>(handler.recipient()).unwrap().detach();
        }
        received.push(got);
        world.nodes.push(node);
    }
    let sender: &Cluster = &world.nodes[0];
    assert!(sender.ready(Until::Members(members.len() + 1), TIMEOUT).await.unwrap().is_met());
    for (i, _) in members.iter().enumerate().filter(|(_, member)| **member == Member::IsBusy) {
        let peer = world.peer(0, i + 1);
        for _ in 0..MANY {
            drop(peer.send(&Blob(vec![0; 5000].into())).unwrap());
        }
    }
    sleep(secs(1)).await;

    // In the first round, the sender does not know the peers' size limits yet.
    for times in 1..=2 {
        let spread = sender.broadcast(&Blob(vec![1; len].into())).unwrap();
        assert_eq!(timeout(TIMEOUT, spread).await.expect("no timeout"), outcome(&members), "{times}");
        sleep(ms(100)).await;
        for (member, got) in members.iter().zip(&received) {
            let got = got.borrow().iter().filter(|blob| blob.0.len() == len).count();
            assert_eq!(got, if *member == Member::Takes { times } else { 0 }, "{member:?}");
        }
    }
    for (i, member) in members.iter().enumerate() {
        let name = format!("member=n{:03}#", i + 1);
        let mut said = log.with("broadcast not delivered to a member");
        said.retain(|line| line.fields.contains(&name));
        let why = match member {
            Member::Takes | Member::HasNoHandler => {
                assert!(said.is_empty(), "{said:?}");
                continue;
            }
            Member::IsTooSmall => format!("(max {small})"),
            Member::IsBusy => "queue is full".to_owned(),
        };
        assert_eq!(said.len(), 1, "expected one line per minute: {said:?}");
        assert!(said[0].text.contains(&why), "{said:?}");
    }
}

#[test]
fn refused_broadcast_reports_the_reason_and_reaches_other_members() {
    for number in 0..24 {
        Log::of(|log| broadcast(log, number));
    }
}

#[test]
fn broadcast_that_an_unreachable_member_crowds_out_is_refused_and_logged() {
    Log::of(async |log| {
        let world = World::cluster(1, Config { total_queue_bytes: 1 << 20, ..Config::lan() }, 3).await;
        world.network.unplug(memberlist_tests::addr(2));
        let blob = Blob(vec![0; 100_000].into());
        for _ in 0..10 {
            world.nodes[0].broadcast(&blob).unwrap();
            sleep(ms(1)).await;
        }
        assert!(log.with("large broadcast refused").is_empty());

        assert_eq!(world.nodes[0].broadcast(&blob).err(), Some(actix_memberlist::SendError::Full));
        assert_eq!(log.with("large broadcast refused").len(), 1);
    });
}
