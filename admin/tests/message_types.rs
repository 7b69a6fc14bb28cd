//! Tests of what `doctor` reports while two releases have different versions of a message type.

use actix::prelude::*;
use actix_memberlist::{Config, PeerMessage};
use actix_memberlist_admin::Admin;
use actix_memberlist_services::Services;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::flapping::{admins, get};

macro_rules! bids {
    ($($result:literal $type:item)*) => {
        $(
            #[derive(Message, PeerMessage, Serialize, Deserialize)]
            #[rtype(result = $result)]
            #[peer_message(kind = "bid/1")]
            $type
        )*
    };
}

bids! {
    "()" struct Bid { step: Step }
    "()" struct WithNote { step: Step, note: bool }
    "()" struct WithLimit { step: LimitedStep }
    "u8" struct WithResult { step: Step }
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "bid/2")]
struct NextVersion;

#[derive(Serialize, Deserialize)]
enum Step {
    Pass,
    Raise,
}

#[derive(Serialize, Deserialize)]
enum LimitedStep {
    Pass,
    Raise { limit: u32 },
}

const WITH_NOTE: WithNote = WithNote { step: Step::Pass, note: true };
const PASS: WithLimit = WithLimit { step: LimitedStep::Pass };
const RAISE: WithLimit = WithLimit { step: LimitedStep::Raise { limit: 1 } };
const NOTE_DIFFERS: &str = "`note` is written, and not read";
const LIMIT_DIFFERS: &str = "`step.Raise.limit` is written, and not read";

struct Lot;

impl Actor for Lot {
    type Context = Context<Self>;
}

impl Handler<Bid> for Lot {
    type Result = ();

    fn handle(&mut self, _: Bid, _: &mut Context<Self>) {}
}

/// Runs a test in a cluster whose node 0 serves `Bid`.
fn with_lot(size: usize, test: impl AsyncFnOnce(World)) {
    with_cluster(1, Config::lan(), size, async |world| {
        world.nodes[0].serve::<Bid>(Lot.start().recipient()).unwrap().detach();
        test(world).await;
    });
}

async fn is_answered(world: &World, caller: usize, bid: &impl PeerMessage) -> bool {
    let peer = world.nodes[caller].peer(&world.nodes[0].view().local().id).unwrap();
    peer.ask(bid, secs(5)).await.is_ok()
}

async fn summaries(admin: &Admin) -> Vec<String> {
    let doctor = get(admin, "/v1/doctor").await;
    let findings = doctor["findings"].as_array().unwrap();
    findings.iter().map(|found| found["summary"].as_str().unwrap().to_owned()).collect()
}

fn refused(senders: &str, why: &str) -> [String; 1] {
    [format!("\"bid/1\" messages from {senders} are refused by n000: {why}")]
}

#[test]
fn mismatch_is_one_finding_until_a_minute_after_the_last_refusal() {
    with_lot(3, async |world| {
        let admins = admins(&world);
        for _ in 0..3 {
            assert!(!is_answered(&world, 1, &WITH_NOTE).await);
            assert!(!is_answered(&world, 2, &WITH_NOTE).await);
            sleep(secs(59)).await;
            assert_eq!(summaries(&admins[1]).await, refused("n001, n002", NOTE_DIFFERS));
        }

        sleep(secs(2)).await;
        assert_eq!(summaries(&admins[1]).await, [""; 0]);
    });
}

#[test]
fn either_node_reports_a_mismatch_until_its_peer_is_replaced() {
    for (reporter, peer) in [(0, 1), (1, 0)] {
        with_lot(2, async |mut world| {
            let admin = Admin::new(&world.nodes[reporter]).unwrap();
            assert!(!is_answered(&world, 1, &WITH_NOTE).await);
            assert_eq!(summaries(&admin).await, refused("n001", NOTE_DIFFERS));

            world.kill(peer).await;
            world.nodes[peer] = world.builder(peer).seeds([seed(reporter)]).start().await.unwrap();
            sleep(secs(15)).await;
            assert_eq!(summaries(&admin).await, [""; 0]);
        });
    }
}

#[test]
fn changed_result_is_a_finding_only_for_requests() {
    with_lot(2, async |world| {
        let admins = admins(&world);
        let bid = WithResult { step: Step::Pass };
        world.nodes[1].peers()[0].send(&bid).unwrap().await.unwrap();
        assert_eq!(summaries(&admins[0]).await, [""; 0]);

        assert!(!is_answered(&world, 1, &bid).await);
        assert_eq!(
            summaries(&admins[0]).await,
            refused("n001", "in the result `it` is read, and not written")
        );
    });
}

#[test]
fn changed_variant_is_a_finding_only_when_it_is_sent() {
    with_lot(2, async |world| {
        let admins = admins(&world);
        assert!(is_answered(&world, 1, &PASS).await);
        assert_eq!(summaries(&admins[0]).await, [""; 0]);

        assert!(!is_answered(&world, 1, &RAISE).await);
        assert_eq!(summaries(&admins[0]).await, refused("n001", LIMIT_DIFFERS));
    });
}

#[test]
fn refused_datagram_is_a_finding() {
    with_lot(2, async |world| {
        let admins = admins(&world);
        world.nodes[1].peers()[0].cast(&WITH_NOTE).unwrap();
        sleep(secs(1)).await;
        assert_eq!(summaries(&admins[0]).await, refused("n001", NOTE_DIFFERS));
    });
}

#[test]
fn refused_request_to_a_keyed_actor_is_a_finding() {
    fn check(bid: &(impl PeerMessage + Sync), expected: [String; 1]) {
        with_cluster(1, Config::lan(), 2, async |world| {
            let admins = admins(&world);
            let host = Services::start(&world.nodes[0]).await.unwrap();
            let caller = Services::start(&world.nodes[1]).await.unwrap();
            let _lots = host.keyed("lot", async |_| Ok(Lot)).handles::<Bid>().start().unwrap();

            assert!(caller.keys("lot").at("a").ask(bid, secs(15)).await.is_err());
            assert_eq!(summaries(&admins[0]).await, expected);
        });
    }

    check(&WITH_NOTE, refused("n001", NOTE_DIFFERS));
    check(&RAISE, refused("n001", LIMIT_DIFFERS));

    let unhandled =
        "\"bid/2\" messages from n001 are refused by n000: the keyed actors have no handler for this KIND";
    check(&NextVersion, [unhandled.to_owned()]);
}
