//! Messages lost by remote actix `Recipient`s are logged, because a `Recipient` cannot return the error.

use actix::{Actor, Context, Handler, Message, Recipient, ResponseFuture};
use actix_memberlist::{Config, PeerMessage};
use actix_memberlist_services::Services;
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::log::{Line, Log};
use memberlist_tests::{World, addr, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "job/1")]
struct Job(Bytes);

/// An actor that never finishes a job.
struct Sleeper;

impl Actor for Sleeper {
    type Context = Context<Self>;
}

impl Handler<Job> for Sleeper {
    type Result = ResponseFuture<()>;
    fn handle(&mut self, _: Job, _: &mut Context<Self>) -> Self::Result {
        Box::pin(std::future::pending())
    }
}

fn job(len: usize) -> Job {
    Job(vec![0; len].into())
}

/// Returns a job that exceeds the message size limit.
fn large() -> Job {
    job(2 << 20)
}

async fn world(seed: u64) -> World {
    World::cluster(seed, Config { max_message_size: 1 << 20, ..Config::lan() }, 2).await
}

/// Asserts that there is exactly one line, and that it contains `fields` and the reason `why`.
fn assert_logged(lines: &[Line], fields: &[&str], why: &str) {
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(fields.iter().all(|field| lines[0].fields.contains(field)), "{fields:?}: {lines:?}");
    assert!(lines[0].text.contains(why), "{why}: {lines:?}");
}

#[test]
fn recipient_of_a_peer_logs_lost_messages_with_kind_peer_and_reason() {
    /// The fault to inject, the message, and the expected log text.
    type Case = (fn(&World), fn() -> Job, &'static str);
    let cases: [Case; 3] = [
        (|_| {}, || job(1), "the peer has no handler that accepts the message"),
        (|_| {}, large, "(max 1048576)"),
        (|world| world.network.unplug(addr(1)), || job(1), "the peer is dead"),
    ];
    for (i, (act, message, why)) in cases.into_iter().enumerate() {
        Log::of(|log| async move {
            let world = world(i as u64).await;
            let recipient = world.peer(0, 1).recipient::<Job>().unwrap();
            act(&world);
            for _ in 0..20 {
                recipient.do_send(message());
            }
            sleep(secs(50)).await;
            let lost = log.with("message to a remote Recipient was lost");
            assert_logged(&lost, &["kind=\"job/1\"", "peer=n001#"], why);
            assert_eq!(world.nodes[0].metrics().dropped["undelivered"], 20);
            sleep(secs(61)).await;
            assert_eq!(log.with("suppressed 19 similar log lines").len(), 1, "{:?}", log.lines());
        });
    }
}

/// Sends 20 undeliverable messages, and waits until they have failed.
async fn lose(recipient: &Recipient<Job>, message: fn() -> Job, waits: bool) {
    if waits {
        let results = join_all((0..20).map(|_| recipient.send(message()))).await;
        assert!(results.iter().all(Result::is_err), "{results:?}");
    } else {
        for _ in 0..20 {
            recipient.do_send(message());
        }
        sleep(secs(50)).await;
    }
}

#[test]
fn recipient_of_a_name_logs_lost_messages_with_kind_name_and_reason() {
    /// The name, whether to wait for results, the message, and the expected log text.
    type Case = (&'static str, bool, fn() -> Job, &'static str);
    let cases: [Case; 6] = [
        ("nobody", false, || job(1), r#"had no receiver: nothing is registered as "nobody""#),
        ("nobody", true, || job(1), r#"had no receiver: nothing is registered as "nobody""#),
        ("sleeper", false, large, "was not sent: the message is too large"),
        ("sleeper", true, large, "was not sent: the message is too large"),
        ("sleeper", true, || job(1), "was not answered: "),
        ("silent", false, || job(1), "was not delivered: "),
    ];
    for (i, (name, waits, message, why)) in cases.into_iter().enumerate() {
        Log::of(|log| async move {
            let world = world(i as u64).await;
            let here = Services::start(&world.nodes[0]).await.unwrap();
            let there = Services::start(&world.nodes[1]).await.unwrap();
            let _kept =
                ["sleeper", "silent"].map(|name| there.register::<Job>(name, Sleeper.start()).unwrap());
            sleep(secs(1)).await;
            let recipient: Recipient<Job> = here.recipient(name, secs(5)).unwrap();
            if name == "silent" {
                world.network.unplug(addr(1));
            }
            lose(&recipient, message, waits).await;
            let lost = log.with("message to a named `Recipient`");
            assert_logged(&lost, &["kind=\"job/1\"", &format!("name={name} "), "node=n000"], why);
            if name != "silent" {
                sleep(secs(61)).await;
                lose(&recipient, message, waits).await;
                let lost = log.with("message to a named `Recipient`");
                assert_logged(&lost[1..], &["left_out=19"], why);
            }
        });
    }
}
