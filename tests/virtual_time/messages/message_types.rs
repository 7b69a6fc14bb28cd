//! Message types that share a KIND by mistake. A value of one type must never be handled as the other type.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::{Actor, Addr, Context, Handler, Message};
use actix_memberlist::internal::{at_handler, serve_named};
use actix_memberlist::{AskError, Cause, Cluster, Config, NotSent, PeerMessage, StartError};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const TIMEOUT: Duration = secs(10);

/// Counts handled messages of all types.
#[derive(Clone, Default)]
struct Bank {
    handled: Arc<AtomicUsize>,
}

impl Actor for Bank {
    type Context = Context<Self>;
}

impl Bank {
    /// Starts a bank, and returns its counter and its address.
    fn open() -> (Arc<AtomicUsize>, Addr<Self>) {
        let bank = Self::default();
        (bank.handled.clone(), bank.start())
    }
}

/// Defines message types that `Bank` handles. Each row has the form `Name "KIND" { fields } -> Result;`.
macro_rules! messages {
    ($($name:ident $kind:literal $fields:tt -> $result:ty;)*) => {
        $(
            #[derive(Serialize, Deserialize, Clone, Debug, Default)]
            pub struct $name $fields

            impl Message for $name {
                type Result = $result;
            }

            impl PeerMessage for $name {
                const KIND: &'static str = $kind;
            }

            impl Handler<$name> for Bank {
                type Result = $result;
                fn handle(&mut self, _: $name, _: &mut Context<Self>) -> Self::Result {
                    self.handled.fetch_add(1, Relaxed);
                    Default::default()
                }
            }
        )*
    };
}

messages! {
    Pay "bank/1" { from: u64, to: u64, amount: u32 } -> String;
    // A type copied from `Pay` without changing the KIND.
    Bonus "bank/1" { to: u64, amount: u64, year: u32 } -> String;
    // The same fields under another name.
    Payment "bank/1" { from: u64, to: u64, amount: u32 } -> String;
    Numbers "numbers/1" { all: Vec<u64> } -> ();
    Number "numbers/1" { all: [u64; 1] } -> ();
    Text "text/1" { text: String } -> ();
    Flag "text/1" { flag: bool } -> ();
}

/// Sends a request from a node to its only peer.
async fn ask_peer<M: PeerMessage>(node: &Cluster, request: &M) -> Result<M::Result, AskError> {
    node.peers()[0].ask(request, TIMEOUT).await
}

#[test]
fn builder_refuses_two_types_with_one_kind_and_names_both() {
    paused(async {
        let world = World::new(1, Config::lan());
        let (_, bank) = Bank::open();
        let builder = world.builder(0).serve::<Pay>(bank.clone().recipient());
        let Err(error) = builder.serve::<Bonus>(bank.recipient()).start().await else {
            panic!("the start must fail")
        };
        assert!(matches!(error, StartError::SameKind { kind: "bank/1", .. }), "{error:?}");
        let text = error.to_string();
        assert!(
            text.contains("::Pay and ") && text.contains("::Bonus have the same KIND \"bank/1\""),
            "{text}"
        );
    });
}

#[test]
fn first_of_two_types_with_one_kind_stays_until_its_actor_is_gone() {
    Log::of(|log| async move {
        let world = World::cluster(2, Config::lan(), 2).await;
        let (node, peer) = (&world.nodes[1], &world.nodes[0]);
        let ((paid, pay), (others, bonus)) = (Bank::open(), Bank::open());
        let serving = node.serve::<Pay>(pay.recipient()).unwrap();
        node.serve::<Bonus>(bonus.clone().recipient()).unwrap().detach();
        ask_peer(peer, &Pay::default()).await.unwrap();
        assert_eq!((paid.load(Relaxed), others.load(Relaxed)), (1, 0));
        let said = log.with("another type is already served under this KIND");
        assert_eq!(said.len(), 1, "{said:?}");
        let fields = &said[0].fields;
        assert!(["::Pay\"", "::Bonus\"", "bank/1"].iter().all(|name| fields.contains(name)), "{fields}");
        // A renamed copy counts as the same type, so its actor replaces the previous handler.
        node.serve::<Payment>(bonus.clone().recipient()).unwrap().detach();
        ask_peer(peer, &Pay::default()).await.unwrap();
        assert_eq!((paid.load(Relaxed), others.load(Relaxed)), (1, 1));
        drop(serving);
        // Once no actor serves the first type, a different type can use the KIND.
        let (_, last) = Bank::open();
        drop(node.serve::<Pay>(last.recipient()).unwrap());
        sleep(secs(1)).await;
        node.serve::<Bonus>(bonus.recipient()).unwrap().detach();
        ask_peer(peer, &Bonus::default()).await.unwrap();
        assert_eq!(others.load(Relaxed), 2);
        assert_eq!(log.with("another type is already served under this KIND").len(), 1);
    });
}

#[test]
fn unreadable_message_is_logged_on_both_sides_with_type_kind_and_node() {
    Log::of(|log| async move {
        let world = World::cluster(3, Config::lan(), 2).await;
        let (_, bank) = Bank::open();
        world.nodes[1].serve::<Flag>(bank.recipient()).unwrap().detach();
        for _ in 0..3 {
            let sent = world.nodes[0].peers()[0].send(&Text { text: "long".into() }).unwrap().await;
            assert_eq!(sent, Err(NotSent::Never(Cause::Undecodable)));
        }
        let about = |node: &str| {
            let lines = log.with("text/1");
            let lines = lines.into_iter().filter(|line| line.fields.starts_with(&format!("node={node} ")));
            lines.map(|line| line.fields).collect::<Vec<_>>()
        };
        let (sender, receiver) = (about("n000"), about("n001"));
        assert!(sender.iter().any(|line| line.contains("::Text") && line.contains("n001#")), "{sender:?}");
        assert!(
            receiver.iter().any(|line| line.contains("::Flag") && line.contains("n000#")),
            "{receiver:?}"
        );
        assert!(sender.len() <= 2 && receiver.len() <= 2, "{sender:?} {receiver:?}");
    });
}

/// The result of sending one type to a handler of another type.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    Taken,
    Refused,
}
use Verdict::{Refused, Taken};

/// Defines test cases. Each row becomes a module with the types `Sent` and `Served`, and has this form:
///
/// `module "KIND": { sent fields } -> Result => { served fields } -> Result: expected verdict;`
///
/// All values are zero, so that many types could decode them.
macro_rules! pairs {
    ($($pair:ident $kind:literal: $sent:tt -> $result:ty => $served:tt -> $other:ty: $verdict:expr;)*) => {
        $(
            mod $pair {
                use super::*;
                messages! {
                    Sent $kind $sent -> $result;
                    Served $kind $served -> $other;
                }
            }
        )*

        /// Sends each row's `Sent` type to a node that serves its `Served` type.
        async fn check_each_pair(sender: &Cluster, server: &Cluster) {
            $({
                let (handled, bank) = Bank::open();
                server.serve::<$pair::Served>(bank.recipient()).unwrap().detach();

                let sent = sender.peers()[0].send(&$pair::Sent::default()).unwrap().await;
                let (verdict, expected_calls) = match sent {
                    Ok(()) => (Taken, 1),
                    Err(NotSent::Never(Cause::Undecodable)) => (Refused, 0),
                    Err(other) => panic!("{}: {other}", $kind),
                };
                sleep(ms(10)).await;

                assert_eq!(verdict, $verdict, "{}", $kind);
                assert_eq!(handled.load(Relaxed), expected_calls, "{}", $kind);
            })*
        }
    };
}

#[derive(Serialize, Deserialize, Clone, Debug, Default)]
struct Ends {
    from: u64,
    to: u64,
}

#[derive(Serialize, Deserialize, Clone, Debug, Default)]
struct Account(u64);

#[derive(Serialize, Deserialize, Clone, Debug, Default)]
enum Way {
    #[default]
    Fast,
    Cheap,
}

#[derive(Serialize, Deserialize, Clone, Debug, Default)]
enum MoreWays {
    #[default]
    Fast,
    Cheap,
    Green,
}

#[derive(Serialize, Deserialize, Clone, Debug, Default)]
enum OtherWays {
    #[default]
    Cheap,
    Fast,
}

pairs! {
    swapped "swapped/1": { from: u64, to: u64 } -> () => { to: u64, from: u64 } -> (): Refused;
    shifted "shifted/1": { from: u64, to: u64, amount: u32 } -> () => { to: u64, amount: u64, year: u32 } -> (): Refused;
    narrow "narrow/1": { n: u64, m: u8 } -> () => { n: u8, m: u8 } -> (): Refused;
    signed "signed/1": { n: u64 } -> () => { n: i64 } -> (): Refused;
    required "required/1": { n: Option<bool> } -> () => { n: bool } -> (): Refused;
    array "array/1": { n: Vec<u64> } -> () => { n: [u64; 1] } -> (): Refused;
    nested "nested/1": { ends: Ends, n: u8 } -> () => { ends: (u64, bool), n: u8 } -> (): Refused;
    reordered "reordered/1": { way: Way } -> () => { way: OtherWays } -> (): Refused;
    longer "longer/1": { a: u64 } -> () => { a: u64, b: u64 } -> (): Refused;
    shorter "shorter/1": { a: u64, b: u64 } -> () => { a: u64 } -> (): Refused;
    wide "wide/1": { n: u32 } -> () => { n: u64 } -> (): Taken;
    renamed "renamed/1": { from: u64, sum: u64 } -> () => { from: u64, amount: u64 } -> (): Refused;
    wrapped "wrapped/1": { from: u64, to: u64 } -> () => { from: Account, to: Account } -> (): Taken;
    more "more/1": { way: Way } -> () => { way: MoreWays } -> (): Taken;
    blob "blob/1": { data: Vec<u8> } -> () => { data: bytes::Bytes } -> (): Taken;
    // Result types may differ, because `send` does not wait for a result.
    result "result/1": { n: u8 } -> u64 => { n: u8 } -> String: Taken;
}

#[test]
fn schemas_refuse_types_that_would_be_misread_and_accept_the_others() {
    with_cluster(4, Config::lan(), 2, async |world| {
        check_each_pair(&world.nodes[0], &world.nodes[1]).await;
        assert_eq!(world.nodes[1].metrics().links_open, 1, "type mismatches must not break the link");
    });
}

#[test]
fn request_with_an_unreadable_result_is_refused_before_it_is_handled() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let (handled, bank) = Bank::open();
        world.nodes[1].serve::<result::Served>(bank.recipient()).unwrap().detach();
        let refused = Err(AskError::NotSent(NotSent::Never(Cause::Undecodable)));
        assert_eq!(ask_peer(&world.nodes[0], &result::Sent::default()).await, refused);
        assert_eq!(handled.load(Relaxed), 0);
    });
}

#[test]
fn type_mismatch_is_logged_once_on_both_sides_with_types_and_field() {
    Log::of(|log| async move {
        let world = World::cluster(7, Config::lan(), 2).await;
        let (_, bank) = Bank::open();
        world.nodes[1].serve::<Bonus>(bank.recipient()).unwrap().detach();
        for _ in 0..3 {
            let refused = Err(AskError::NotSent(NotSent::Never(Cause::Undecodable)));
            assert_eq!(ask_peer(&world.nodes[0], &Pay { from: 1, to: 2, amount: 3 }).await, refused);
            // The link closes, and the next message opens another connection.
            sleep(secs(90)).await;
        }
        let said = log.with("an incompatible type under this KIND");
        let field = "`to` is written as number 2 and read as number 1";
        let names = |line: &&memberlist_tests::log::Line| {
            ["::Pay", "::Bonus", "bank/1", field].iter().all(|name| line.fields.contains(name))
        };
        let of = |from: &str, about: &str| {
            let named = said.iter().filter(names);
            named.filter(|line| line.fields.contains(from) && line.fields.contains(about)).count()
        };
        assert_eq!((of("node=n000", "n001#"), of("node=n001", "n000#"), said.len()), (1, 1, 2), "{said:?}");
    });
}

#[test]
fn schemas_of_later_and_of_replacing_handlers_are_compared_too() {
    with_cluster(8, Config::lan(), 2, async |world| {
        let (node, peer) = (&world.nodes[1], &world.nodes[0].peers()[0]);
        let pay = || async { peer.send(&Pay::default()).unwrap().await };
        assert_eq!(pay().await, Err(NotSent::Never(Cause::NoHandler)));
        let (handled, bank) = Bank::open();
        let serving = node.serve::<Bonus>(bank.clone().recipient()).unwrap();
        assert_eq!(pay().await, Err(NotSent::Never(Cause::Undecodable)));
        drop(serving);
        sleep(secs(1)).await;
        let serving = node.serve::<Payment>(bank.clone().recipient()).unwrap();
        assert_eq!(pay().await, Ok(()));
        drop(serving);
        sleep(secs(1)).await;
        node.serve::<Bonus>(bank.recipient()).unwrap().detach();
        assert_eq!(pay().await, Err(NotSent::Never(Cause::Undecodable)));
        sleep(secs(1)).await;
        assert_eq!(handled.load(Relaxed), 1);
    });
}

#[test]
fn schemas_of_large_numbered_and_loopback_messages_are_compared_too() {
    with_cluster(9, Config::lan(), 2, async |world| {
        let (node, peer) = (&world.nodes[1], &world.nodes[0].peers()[0]);
        let refused = Err(NotSent::Never(Cause::Undecodable));
        let (handled, bank) = Bank::open();
        node.serve::<Number>(bank.clone().recipient()).unwrap().detach();
        let large = Numbers { all: vec![1; 100_000] };
        assert_eq!(peer.send(&large).unwrap().await, refused);
        serve_named::<Pay>(node, 1, "numbered".into(), bank.clone().recipient()).unwrap().detach();
        serve_named::<Bonus>(node, 2, "numbered".into(), bank.clone().recipient()).unwrap().detach();
        for _ in 0..2 {
            assert_eq!(at_handler(peer, 1).send(&Pay::default()).unwrap().await, Ok(()));
            assert_eq!(at_handler(peer, 2).send(&Pay::default()).unwrap().await, refused);
            assert_eq!(at_handler(peer, 2).send(&Bonus::default()).unwrap().await, Ok(()));
        }
        node.serve::<Bonus>(bank.recipient()).unwrap().detach();
        assert_eq!(node.loopback().send(&Pay::default()).unwrap().await, refused);
        sleep(secs(1)).await;
        assert_eq!(handled.load(Relaxed), 4);
    });
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(version = 3, lane = Urgent)]
struct Named;

#[test]
fn derived_kind_names_the_package_the_type_and_its_version() {
    assert_eq!(
        (Named::KIND, Named::LANE),
        ("memberlist-tests.Named/3", actix_memberlist::peer_messages::Lane::Urgent)
    );
}
