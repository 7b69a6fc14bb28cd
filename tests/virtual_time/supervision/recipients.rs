//! The relays behind `Peer::recipient` and `Services::recipient`.

use actix::{Message, Recipient};
use actix_memberlist::{Config, PeerMessage, Receiver, channel};
use actix_memberlist_services::Services;
use memberlist_tests::log::Log;
use memberlist_tests::{World, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Restarted;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Fragile {
    number: u32,
    #[serde(skip)]
    panics_on_drop: bool,
}

impl Drop for Fragile {
    fn drop(&mut self) {
        assert!(!self.panics_on_drop, "injected panic in Drop");
    }
}

async fn assert_forwards(recipient: &Recipient<Fragile>, received: &mut Receiver<Fragile>, number: u32) {
    recipient.do_send(Fragile { number, panics_on_drop: false });
    let (message, _) = timeout(secs(60), received.recv()).await.expect("the message should arrive").unwrap();
    assert_eq!(message.number, number);
}

#[test]
fn recipient_of_a_peer_forwards_messages_after_a_panic() {
    Log::of(async |_| {
        let world = World::cluster(1, Config::lan(), 2).await;
        let mut restarted = Restarted::subscribe(&world.nodes[0]);
        let (handler, mut received) = channel::<Fragile>();
        world.nodes[1].serve(handler).unwrap().detach();
        let recipient = world.peer(0, 1).recipient().unwrap();
        recipient.do_send(Fragile { number: 1, panics_on_drop: true });
        assert_eq!(received.recv().await.unwrap().0.number, 1);
        assert_forwards(&recipient, &mut received, 2).await;
        assert_eq!(restarted.names().await, ["recipient"]);
    });
}

#[test]
fn recipient_of_a_name_forwards_messages_after_a_panic() {
    Log::of(async |log| {
        let world = World::cluster(2, Config::lan(), 1).await;
        let services = Services::start(&world.nodes[0]).await.unwrap();
        let recipient = services.recipient("desk", secs(5)).unwrap();
        // No actor has the name yet, so the relay drops the message.
        recipient.do_send(Fragile { number: 1, panics_on_drop: true });
        sleep(secs(1)).await;
        let (handler, mut received) = channel::<Fragile>();
        let _registration = services.register("desk", handler).unwrap();
        assert_forwards(&recipient, &mut received, 2).await;
        assert_eq!(log.with("background task panicked").len(), 1);
    });
}
