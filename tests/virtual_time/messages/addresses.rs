//! Addresses travel between nodes, and reach only their own handlers.

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::internal::serve_named;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{
    Address, AskError, Cause, Cluster, Config, Exposed, MapOptions, MemberState, MessageType, NodeId,
    NotSent, PeerMessage, SendError, channel, from_bytes, handler_fn, to_bytes,
};
use actix_memberlist_services::{Keyed, Services};
use memberlist_tests::campaign::spawn;
use memberlist_tests::recorder::{record, record_slowly};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::work::{FOREVER, Item, TIMEOUT, Work, Worker, after, with_workers};

pub const NO_HANDLER: AskError = AskError::NotSent(NotSent::Never(Cause::NoHandler));
pub const GONE: AskError = AskError::Send(SendError::Gone);

pub fn expose_worker(node: &Cluster) -> Exposed<Item> {
    node.expose(Worker.start().recipient()).unwrap()
}

fn to_text<M>(address: &Address<M>) -> String {
    String::deserialize(json!(address)).unwrap()
}

fn from_text<M>(text: &str) -> Address<M> {
    Address::deserialize(json!(text)).unwrap()
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Address<Item>")]
#[peer_message(kind = "addresses.Echo/1")]
struct Echo(Address<Item>);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Address<Item>>")]
#[peer_message(json, kind = "swap/1")]
struct Swap(Option<Address<Item>>);

#[test]
fn actor_function_and_channel_are_reached_from_every_node_in_both_encodings() {
    with_workers(async |world, _| {
        world.nodes[1].serve(handler_fn(async |Echo(address)| address)).unwrap().detach();
        world.nodes[1].serve(handler_fn(async |Swap(address)| address)).unwrap().detach();
        let (to_channel, mut items) = channel();
        let reader = spawn(async move { while items.recv().await.is_some() {} });

        for recipient in [Worker.start().recipient(), handler_fn(async |_: Item| ()), to_channel] {
            let exposed = world.nodes[0].expose(recipient).unwrap();
            assert_eq!(world.nodes[0].resolve(&exposed.address()).ask(&Item(0), TIMEOUT).await, Ok(()));

            let address = world.peer(0, 1).ask(&Echo(exposed.address()), TIMEOUT).await.unwrap();
            let address = world.peer(2, 1).ask(&Swap(Some(address)), TIMEOUT).await.unwrap().unwrap();
            assert_eq!(address, exposed.address());
            assert_eq!(world.nodes[2].resolve(&address).ask(&Item(0), TIMEOUT).await, Ok(()));
        }
        timeout(TIMEOUT, reader).await.expect("the channel should end with its address").unwrap();
    });
}

#[test]
fn address_is_a_key_and_a_value_of_a_shared_map() {
    with_workers(async |world, _| {
        let open = async |node: &Cluster| node.shared_map_with("sessions", MapOptions::new()).await.unwrap();
        let writer = open(&world.nodes[0]).await;
        let reader = open(&world.nodes[1]).await;
        let exposed = expose_worker(&world.nodes[0]);
        writer.insert(exposed.address(), exposed.address()).unwrap();
        writer.flush(TIMEOUT).await;

        let address = reader.get(&exposed.address()).unwrap();
        assert_eq!(world.nodes[1].resolve(&address).ask(&Item(0), TIMEOUT).await, Ok(()));
    });
}

#[derive(Default, Serialize, Deserialize)]
struct Room(Option<Address<Item>>);

impl Actor for Room {
    type Context = Context<Self>;
}

impl Handler<Swap> for Room {
    type Result = Option<Address<Item>>;

    fn handle(&mut self, Swap(address): Swap, _: &mut Context<Self>) -> Self::Result {
        std::mem::replace(&mut self.0, address)
    }
}

#[test]
fn address_in_a_kept_state_works_after_its_host_has_crashed() {
    TestCluster::run(1, async |cluster| {
        let host_rooms = async |node| {
            let services = Services::start(&node).await.unwrap();
            services
                .keyed("room", async |_| Ok(Room::default()))
                .keep_state()
                .handles::<Swap>()
                .start()
                .unwrap()
        };
        cluster.start(3, host_rooms).await;
        sleep(secs(10)).await;
        let rooms = cluster.app::<Keyed>(0);
        let host = cluster.node(1).view().local().id.clone();
        let room = (0..100)
            .map(|key| rooms.at(&key.to_string()))
            .find(|room| room.node() == Some(host.clone()))
            .unwrap();

        let exposed = expose_worker(&cluster.node(0));
        assert_eq!(room.ask(&Swap(Some(exposed.address())), TIMEOUT).await, Ok(None));
        cluster.kill(1).await;
        sleep(secs(30)).await;

        let address = room.ask(&Swap(None), TIMEOUT).await.unwrap().unwrap();
        assert_eq!(cluster.node(1).resolve(&address).ask(&Item(0), TIMEOUT).await, Ok(()));
    });
}

#[test]
fn calls_wait_three_seconds_for_an_unknown_node() {
    for (delay, is_reached) in [(ms(2800), true), (ms(3200), false)] {
        paused(async {
            let mut world = World::new(1, Config::lan());
            world.start(2).await;
            let (items, recorder) = record::<Item>();
            let exposed = world.nodes[0].expose(recorder.recipient()).unwrap();
            let remote = world.nodes[1].resolve(&exposed.address());

            let start = Instant::now();
            assert_eq!(remote.send(&Item(0)).err(), Some(SendError::UnknownNode));
            assert_eq!((remote.ask(&Item(0), secs(1)).await, start.elapsed().as_secs()), (Err(GONE), 1));

            remote.recipient().unwrap().do_send(Item(0));
            let join = async { world.nodes[0].join(&[&seed(1)]).await.unwrap() };
            let (response, sent, ended, _) = tokio::join!(
                remote.ask(&Item(0), TIMEOUT),
                remote.send_wait(&Item(0)),
                timeout(secs(10), remote.ended()),
                after(delay - start.elapsed(), join),
            );
            assert_eq!([response.is_ok(), sent.is_ok(), ended.is_err()], [is_reached; 3]);
            assert_eq!(items.borrow().len(), if is_reached { 3 } else { 0 });
        });
    }
}

#[test]
fn send_reports_an_unknown_node_only_while_that_node_may_still_appear() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        world.start(2).await;
        let exposed = world.nodes[0].expose(record::<Item>().1.recipient()).unwrap();
        let remote = world.nodes[1].resolve(&exposed.address());

        let error = after(ms(2900), async { remote.send(&Item(0)).unwrap_err() }).await;
        assert!(error.to_string().contains("not known yet; use send_wait"), "{error}");
        assert_eq!(after(ms(200), async { remote.send(&Item(0)).err() }).await, Some(SendError::Gone));
    });
}

#[test]
fn call_waits_for_a_dead_node_only_if_that_node_still_has_a_connection() {
    for (is_connected, expected) in [(true, Ok(())), (false, Err(GONE))] {
        with_workers(async |world, _| {
            let exposed = expose_worker(&world.nodes[1]);
            if is_connected {
                world.peer(1, 0).ask(&Item(0), TIMEOUT).await.unwrap();
            }
            world.network.unplug(addr(1));
            let is_dead = |world: &World| world.state(0, 1) == Some(MemberState::Dead);
            world.wait_until(TIMEOUT, is_dead).await.expect("node 1 should be declared dead");

            let remote = world.nodes[0].resolve(&exposed.address());
            world.network.plug_in(addr(1));

            assert_eq!(remote.ask(&Item(1), TIMEOUT).await, expected);
        });
    }
}

#[test]
fn recipient_delivers_a_burst_in_order_and_reports_later_losses() {
    with_workers(async |world, log| {
        let (items, recorder) = record_slowly::<Item>(ms(1));
        let exposed = world.nodes[0].expose(recorder.recipient()).unwrap();
        let remote = world.nodes[1].resolve(&exposed.address());
        for number in 0..10_000 {
            remote.recipient().unwrap().do_send(Item(number));
        }
        sleep(secs(30)).await;
        assert!(items.borrow().iter().map(|item| item.0).eq(0..10_000));

        drop(exposed);
        remote.recipient().unwrap().do_send(Item(0));
        sleep(secs(1)).await;
        assert_eq!(log.with("address or registration has ended").len(), 1);

        let malformed = world.nodes[1].resolve(&from_text("")).recipient().unwrap();
        assert!(malformed.send(Item(0)).await.is_err());
        assert_eq!(log.with("remote Recipient was lost").len(), 2);
        assert_eq!(world.nodes[1].metrics().dropped["undelivered"], 2);
    });
}

#[test]
fn changed_or_invented_address_reaches_no_handler() {
    with_workers(async |world, _| {
        let _numbered =
            serve_named::<Item>(&world.nodes[0], 1, "numbered".into(), Worker.start().recipient()).unwrap();
        let exposed = expose_worker(&world.nodes[0]);
        let text = to_text(&exposed.address());
        let (number, node) = text.split_at(16);
        let other = &world.nodes[2].view().local().id.clone();

        let mut wrong = vec![
            format!("{:016x}{node}", 0),
            format!("{:016x}{node}", 1),
            format!("{number}.{:016x}@n000", NodeId::ANY_RUN),
            format!("{number}.{:016x}@{}", other.run(), other.name()),
            format!("{}{node}", number.to_uppercase()),
        ];
        for at in 0..text.len() {
            wrong.push(text[..at].to_owned());
            for new in ["", "0", "f", "+", "ü", "\n"] {
                wrong.push([&text[..at], new, &text[at + 1..]].concat());
            }
        }

        for wrong in wrong.iter().filter(|wrong| **wrong != text) {
            let remote = world.nodes[1].resolve(&from_text(wrong));
            let error = remote.ask(&Item(0), TIMEOUT).await.expect_err(wrong);
            assert!([NO_HANDLER, GONE].contains(&error), "{wrong}: {error}");
            timeout(secs(1), remote.ended()).await.expect(wrong);
        }
        let other_type = world.nodes[1].resolve(&from_text(&text));
        assert_eq!(other_type.ask(&Work::default(), TIMEOUT).await, Err(NO_HANDLER));
    });
}

#[test]
fn neither_debug_nor_the_log_reveals_an_address() {
    with_workers(async |world, log| {
        let exposed = world.nodes[0].expose::<Work>(Worker.start().recipient()).unwrap();
        let address = exposed.address();
        let remote = world.nodes[1].resolve(&address);
        let mut output = format!("{exposed:?} {address:?} {remote:?}");

        // A stuck handler, full queues, a wrong type and an ended address all cause warnings.
        for _ in 0..10_000 {
            let _ = remote.send(&Work::taking(FOREVER));
        }
        sleep(secs(60)).await;
        world.nodes[0].serve(handler_fn(async |_: SwapNumber| ())).unwrap().detach();
        output +=
            &format!("{:?}", world.peer(1, 0).ask(&Swap(Some(from_text(&to_text(&address)))), TIMEOUT).await);
        drop(exposed);
        output += &format!("{:?}", remote.ask(&Work::default(), TIMEOUT).await);
        output +=
            &format!("{:?} {:?} {:?}", log.lines(), world.peer(1, 0).status(), world.nodes[0].metrics());

        let hex = &to_text(&address)[..16];
        let decimal = u64::from_str_radix(hex, 16).unwrap().to_string();
        assert!(output.contains("message was not queued") && output.contains("Address(n000#"));
        assert!(!output.contains(&hex[2..]) && !output.contains(&decimal), "{output}");
    });
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json, kind = "swap/1")]
struct SwapNumber(u32);

/// Without a type check, a handler of `Tagged<u64>` would read `Tagged<i64>` as another number.
#[derive(Serialize, Deserialize)]
struct Tagged<T>(Address<Item>, NodeId, T);

impl<T> Message for Tagged<T> {
    type Result = ();
}

impl<T: Serialize + for<'de> Deserialize<'de> + Send + 'static> PeerMessage for Tagged<T> {
    const KIND: &'static str = "tagged/1";
}

#[test]
fn fields_after_an_address_or_a_node_id_are_checked() {
    assert!(MessageType::of::<Tagged<i64>>().differs_from(&MessageType::of::<Tagged<u64>>()).is_some());
}

#[test]
fn node_id_is_deserialized_from_both_encodings() {
    let id = NodeId::new("web-1", u64::MAX - 1);
    assert_eq!(NodeId::deserialize(json!(id)).unwrap(), id);
    let bytes = to_bytes(&Tagged(from_text(""), id.clone(), ())).unwrap();
    assert_eq!(from_bytes::<Tagged<()>>(&bytes).unwrap().1, id);

    let error = NodeId::deserialize(json!({"name": "web-1", "run": "new"})).unwrap_err();
    assert!(error.to_string().contains("hexadecimal"), "{error}");
}

#[test]
fn short_lived_addresses_share_one_schema_and_stay_checked() {
    with_workers(async |world, _| {
        let handler = handler_fn(async |_: Tagged<u64>| ());
        let id = NodeId::new("a", 1);
        let bytes_sent = || world.nodes[1].metrics().stream_bytes_sent;
        let ask_1000 = async |fixed: Option<Address<Tagged<u64>>>| {
            let before = bytes_sent();
            for _ in 0..1000 {
                let exposed = world.nodes[0].expose(handler.clone()).unwrap();
                let remote = world.nodes[1].resolve(&fixed.clone().unwrap_or(exposed.address()));
                assert_eq!(remote.ask(&Tagged(from_text(""), id.clone(), 1), TIMEOUT).await, Ok(()));
            }
            bytes_sent() - before
        };

        let exposed = world.nodes[0].expose(handler.clone()).unwrap();
        let for_one_address = ask_1000(Some(exposed.address())).await;
        for _ in 0..5 {
            assert!(ask_1000(None).await < for_one_address * 11 / 10);
        }

        let signed = world.nodes[1].resolve(&from_text(&to_text(&exposed.address())));
        let refused = signed.ask(&Tagged(from_text(""), id, 1_i64), TIMEOUT).await;
        assert_eq!(refused, Err(AskError::NotSent(NotSent::Never(Cause::Undecodable))));
    });
}

#[test]
fn simulation_draws_addresses_from_its_seed() {
    let draw = |seed| {
        paused(async {
            let world = World::cluster(seed, Config::lan(), 2).await;
            to_text(&expose_worker(&world.nodes[0]).address())[..16].to_owned()
        })
    };
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}
