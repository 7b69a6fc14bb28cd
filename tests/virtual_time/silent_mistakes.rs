//! Calls that compile but cannot do what they appear to do cause one warning. Their correct forms cause none.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::internal::builder_from_variables;
use actix_memberlist::prelude::*;
use actix_memberlist::{Key, Keyring, Select};
use actix_memberlist_services::prelude::*;
use memberlist_tests::log::Log;
use memberlist_tests::recorder::{Recorder, record};
use memberlist_tests::{World, addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::Level;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "silent_mistakes.Note/1")]
struct Note(String);

/// Bincode cannot decode this type.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Unencodable(serde_json::Value);

#[derive(Message, PeerMessage, Serialize, Deserialize, Default)]
#[rtype(result = "()")]
#[peer_message(kind = "silent_mistakes.Cart/1")]
struct Cart(u32);

impl Actor for Cart {
    type Context = Context<Self>;
}

/// Returns the warnings since the previous call, each with its fields.
fn take_warnings(log: &Log) -> Vec<String> {
    let warnings = log.lines().into_iter().filter(|line| line.level <= Level::WARN);
    let warnings = warnings.map(|line| format!("{} {}", line.text, line.fields)).collect();
    log.clear();
    warnings
}

/// Checks that there is exactly one new warning, which contains `words`, or none if `words` is empty.
#[track_caller]
fn assert_warns(log: &Log, words: &str) {
    let warnings = take_warnings(log);
    assert_eq!(warnings.len(), usize::from(!words.is_empty()), "{words}: {warnings:?}");
    assert!(warnings.iter().all(|warning| warning.contains(words)), "{words}: {warnings:?}");
}

#[test]
fn temporary_guard_of_an_address_warns_once_for_each_type() {
    Log::of(async |log| {
        let world = World::cluster(1, Config::lan(), 1).await;
        let node = &world.nodes[0];
        for _ in 0..3 {
            let _address = node.expose(record::<Note>().1.recipient()).unwrap().address();
            sleep(secs(100)).await;
        }
        assert_warns(&log, Note::KIND);

        let _address = node.expose(record::<Cart>().1.recipient()).unwrap().address();
        sleep(secs(1)).await;
        assert_warns(&log, Cart::KIND);
    });
}

#[test]
fn guard_that_has_lasted_or_has_had_a_message_causes_no_warning() {
    Log::of(async |log| {
        let world = World::cluster(1, Config::lan(), 1).await;
        let node = &world.nodes[0];
        let (_, actor) = record::<Note>();

        let lasting = node.expose(actor.clone().recipient()).unwrap();
        sleep(ms(1)).await;
        drop(lasting);

        let start = tokio::time::Instant::now();
        let used = node.expose(actor.recipient()).unwrap();
        node.resolve(&used.address()).ask(&Note("hi".into()), secs(1)).await.unwrap();
        drop(used);
        assert_eq!(start.elapsed(), Duration::ZERO);

        sleep(secs(1)).await;
        assert_warns(&log, "");
    });
}

#[test]
fn send_all_logs_the_errors_that_its_caller_may_drop() {
    Log::of(async |log| {
        let world = World::cluster(1, Config { max_message_size: 1 << 16, ..Config::lan() }, 2).await;
        let node = &world.nodes[0];
        for _ in 0..3 {
            node.send_all(Select::Others, &Note("x".repeat(1 << 17)));
        }
        assert_warns(&log, "max_message_size");
        for _ in 0..3 {
            node.send_all(Select::Others, &Unencodable(7.into()));
        }
        assert_warns(&log, Unencodable::KIND);
        assert_eq!(node.metrics().dropped["not_queued"], 6);
    });
}

fn key(byte: u8) -> Key {
    Key::from_bytes(&[byte; 32]).unwrap()
}

fn gate() -> Recipient<Admit> {
    Recorder::spawn(|_: Admit| Ok(())).recipient()
}

fn with_variable(name: &str, value: &str) -> ClusterBuilder {
    let variables = [("MEMBERLIST_NAME", "node"), (name, value)];
    builder_from_variables(variables.map(|(name, value)| (name.into(), value.into()))).unwrap()
}

#[test]
fn start_warns_of_a_setting_that_a_later_call_has_replaced() {
    Log::of(async |log| {
        let plain = || Cluster::builder("node");
        let preset = || with_variable("MEMBERLIST_PRESET", "wan");
        let one_gate = gate();
        let cases = [
            (plain().keyring(Keyring::new(key(1))).key(key(2)), "an earlier `key` or `keyring`"),
            (with_variable("MEMBERLIST_KEY", &"1f".repeat(32)).key(key(2)), "MEMBERLIST_KEY"),
            (plain().key(key(1)).key(key(1)), ""),
            (plain().admit(gate()).admit(gate()), "an earlier `admit`"),
            (plain().admit(one_gate.clone()).admit(one_gate), ""),
            (preset().config(Config::local()).config(Config::lan()), "MEMBERLIST_PRESET"),
            (
                with_variable("MEMBERLIST_DEAD_RETENTION", "1h").config(Config::lan()),
                "MEMBERLIST_DEAD_RETENTION",
            ),
            (preset().config(Config::wan()), ""),
            (preset(), ""),
            (with_variable("MEMBERLIST_LABEL", "shop").config(Config::wan()), ""),
        ];

        let world = World::new(1, Config::lan());
        for (builder, words) in cases {
            log.clear();
            let builder =
                builder.network(world.network.clone()).arbiter(Arbiter::current()).without_watchdog();
            let node = builder.bind_addr(addr(0)).plaintext().start().await.unwrap();
            assert_warns(&log, words);
            node.shutdown().await;
        }
    });
}

#[test]
fn keyed_actors_warn_of_an_ignored_option() {
    Log::of(async |log| {
        let world = World::cluster(1, Config::lan(), 1).await;
        let services = Services::start(&world.nodes[0]).await.unwrap();
        let carts =
            |services: &Services, name| services.keyed(name, async |_| Ok(Cart::default())).idle(secs(60));
        let cases = [
            (carts(&services, "a").keep_state().keep_state(), "`keep_state`, which"),
            (carts(&services.by_majority(), "b"), "`by_majority`"),
            (carts(&services, "c").keep_state(), ""),
        ];
        for (builder, words) in cases {
            builder.start().unwrap();
            assert_warns(&log, words);
        }
    });
}

#[test]
fn topic_with_a_wildcard_cannot_be_subscribed_and_warns_once_when_published() {
    Log::of(async |log| {
        let world = World::cluster(1, Config::lan(), 1).await;
        let services = Services::start(&world.nodes[0]).await.unwrap();
        let (_, subscriber) = record::<TopicEvent<Note>>();
        let error = services.topic::<Note>("telemetry/*").subscribe(subscriber).unwrap_err();
        assert!(error.to_string().contains("topics have no wildcards"), "{error}");

        services.topic("telemetry/cpu").publish(&Note("valid".into())).unwrap().await;
        assert_warns(&log, "");
        for _ in 0..3 {
            services.topic("telemetry/*").publish(&Note("lost".into())).unwrap().await;
            sleep(secs(100)).await;
        }
        assert_warns(&log, "topics have no wildcards");

        services.topic("").publish(&Cart(1)).unwrap().await;
        assert_warns(&log, "it is empty");
    });
}
