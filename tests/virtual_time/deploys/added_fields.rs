//! Releases that add a field to a message or to its result, for plain handlers and for keyed actors.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{AskError, Cause, Cluster, NotSent, PeerMessage};
use actix_memberlist_services::{KeyedError, NotHandled, Services};
use memberlist_tests::log::Log;
use memberlist_tests::secs;
use serde::{Deserialize, Serialize};

use super::worker::with_log;

/// Counts the requests that it has handled.
#[derive(Clone, Default)]
struct Auction(Arc<AtomicU32>);

impl Actor for Auction {
    type Context = Context<Self>;
}

macro_rules! types {
    ($($type:item)*) => { $(#[derive(Default, Serialize, Deserialize)] $type)* };
}

macro_rules! bids {
    ($($name:ident $fields:tt -> $result:literal = $wrap:ident;)*) => {
        $(
            #[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
            #[rtype(result = $result)]
            #[peer_message(kind = "bid/1")]
            struct $name $fields

            impl Handler<$name> for Auction {
                type Result = MessageResult<$name>;

                fn handle(&mut self, _: $name, _: &mut Context<Self>) -> Self::Result {
                    self.0.fetch_add(1, Relaxed);
                    MessageResult($wrap(Default::default()))
                }
            }
        )*
    };
}

types! {
    struct Lot { bids: u32 }
    struct NotedLot { bids: u32, note: Option<String> }
    struct WideLot { #[serde(alias = "bids")] count: u64 }
    enum Step { #[default] Pass, Raise }
    enum NotedStep { #[default] Pass, Raise { note: bool } }
    enum Error { #[default] Closed }
    enum MoreErrors { #[default] Closed, TooLow }
}

bids! {
    Bid { step: Step } -> "Result<Lot, Error>" = Ok;
    NoteInResult { step: Step } -> "Result<NotedLot, Error>" = Ok;
    Optional { step: Step } -> "Option<Lot>" = Some;
    NoteInOption { step: Step } -> "Option<NotedLot>" = Some;
    Compatible { step: Step } -> "Result<WideLot, MoreErrors>" = Ok;
    NoteInMessage { step: Step, note: Option<String> } -> "Result<Lot, Error>" = Ok;
    NoteInVariant { step: NotedStep } -> "Result<Lot, Error>" = Ok;
}

#[derive(Clone, Copy, Debug)]
enum Target {
    Plain,
    Keyed,
}

const TARGETS: [Target; 2] = [Target::Plain, Target::Keyed];

/// The outcome of a request, and how often its handler ran.
type Outcome = (Result<(), AskError>, u32);

const REFUSED: Outcome = (Err(AskError::NotSent(NotSent::Never(Cause::Undecodable))), 0);
const HANDLED: Outcome = (Ok(()), 1);

/// Starts a replica that handles `Served`, and sends `bid` to it from a second replica.
async fn ask<Served: PeerMessage>(
    cluster: &TestCluster,
    target: Target,
    bid: &(impl PeerMessage + Sync),
) -> Outcome
where
    Auction: Handler<Served>,
{
    cluster.start(2, async |node: Cluster| Services::start(&node).await.unwrap()).await;
    let auction = Auction::default();
    let runs = auction.0.clone();

    let result = match target {
        Target::Plain => {
            let _serving = cluster.node(0).serve::<Served>(auction.start().recipient()).unwrap();
            cluster.node(1).peers()[0].ask(bid, secs(15)).await
        }
        Target::Keyed => {
            let host = cluster.app::<Services>(0);
            let _lots =
                host.keyed("lot", async move |_| Ok(auction.clone())).handles::<Served>().start().unwrap();
            let result = cluster.app::<Services>(1).keys("lot").at("a").ask(bid, secs(15)).await;
            result.map_err(|error| match error {
                KeyedError::Never(NotHandled::Link(error)) | KeyedError::Unknown(error) => error,
                other => panic!("{other}"),
            })
        }
    };
    (result.map(drop), runs.load(Relaxed))
}

/// Checks that the one line with this message names the type, the field and both nodes.
fn assert_logged(log: &Log, message: &str, field: &str) {
    let lines = log.with(message);
    assert_eq!(lines.len(), 1, "{message}: {:?}", log.with("bid/1"));
    for name in ["bid/1", "added_fields::", field, "replica-1", "replica-2"] {
        assert!(lines[0].fields.contains(name), "{name}: {lines:?}");
    }
}

fn assert_refused<Sent: PeerMessage + Default + Sync, Served: PeerMessage>(target: Target, field: &str)
where
    Auction: Handler<Served>,
{
    with_log(async |cluster, log| {
        assert_eq!(ask::<Served>(&cluster, target, &Sent::default()).await, REFUSED);
        assert_logged(&log, "from a peer that uses an incompatible type", field);
        assert_logged(&log, "peer refuses", field);
        assert!(log.with("different version of a message type").is_empty());
    });
}

fn assert_changed_results_are_refused(target: Target) {
    assert_refused::<Bid, NoteInResult>(target, "in the result `Ok.note` is written, and not read");
    assert_refused::<NoteInResult, Bid>(target, "in the result `Ok.note` is read, and not written");
    assert_refused::<Optional, NoteInOption>(target, "in the result `note` is written, and not read");
    assert_refused::<NoteInOption, Optional>(target, "in the result `note` is read, and not written");
}

#[test]
fn request_whose_nested_result_has_other_fields_is_refused_before_it_runs() {
    assert_changed_results_are_refused(Target::Plain);
}

#[test]
fn keyed_request_whose_nested_result_has_other_fields_is_refused_before_it_runs() {
    assert_changed_results_are_refused(Target::Keyed);
}

#[test]
fn result_may_rename_a_field_with_an_alias_widen_an_integer_and_gain_a_last_variant() {
    for target in TARGETS {
        TestCluster::run(1, async |cluster| {
            assert_eq!(ask::<Compatible>(&cluster, target, &Bid::default()).await, HANDLED, "{target:?}");
        });
        TestCluster::run(1, async |cluster| {
            assert_eq!(ask::<Bid>(&cluster, target, &Compatible::default()).await, HANDLED, "{target:?}");
        });
    }
}

#[test]
fn message_with_other_fields_is_logged_as_refused_on_both_nodes() {
    for target in TARGETS {
        assert_refused::<NoteInMessage, Bid>(target, "`note` is written, and not read");
        assert_refused::<Bid, NoteInMessage>(target, "`note` is read, and not written");
    }
}

#[test]
fn message_with_a_changed_variant_fails_only_for_that_variant_and_is_logged_with_the_field() {
    for target in TARGETS {
        with_log(async |cluster, log| {
            assert_eq!(ask::<Bid>(&cluster, target, &NoteInVariant::default()).await, HANDLED);
            assert!(log.with("peer cannot decode").is_empty());
        });
        with_log(async |cluster, log| {
            let bid = NoteInVariant { step: NotedStep::Raise { note: true } };
            assert_eq!(ask::<Bid>(&cluster, target, &bid).await, REFUSED);
            assert_logged(&log, "peer cannot decode", "`step.Raise.note`");
            assert_logged(&log, "values that do not fit both versions will fail", "`step.Raise.note`");
        });
    }
}
