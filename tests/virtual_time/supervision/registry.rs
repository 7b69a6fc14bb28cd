//! The actor and the broadcast task of the service registry.

use actix::Message;
use actix_memberlist::{Config, PeerMessage, handler_fn};
use actix_memberlist_services::Services;
use memberlist_tests::log::Log;
use memberlist_tests::{World, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "registry.Note/1")]
struct Note;

#[test]
fn registry_broadcasts_changes_after_any_number_of_panics() {
    // A supervisor with the default policy would give up before 100 panics.
    for panics in [1, 100] {
        Log::of(async |log| {
            // Without push/pull, only a broadcast can announce an entry.
            let config = Config { push_pull_interval: secs(0), ..Config::lan() };
            let world = World::cluster(1, config, 2).await;
            let here = Services::start(&world.nodes[0]).await.unwrap();
            let there = Services::start(&world.nodes[1]).await.unwrap();
            sleep(secs(5)).await;
            let desk = handler_fn(async |_: Note| ());
            log.panic_at("broadcasting registry changes", panics);
            while log.pending_panics() > 0 {
                drop(here.register("passing", desk.clone()).unwrap());
                sleep(ms(10)).await;
            }
            let _registration = here.register("desk", desk).unwrap();
            sleep(secs(5)).await;
            assert_eq!(there.list("desk").unwrap().len(), 1);
            assert_eq!(log.with("service registry panicked").len(), panics);
        });
    }
}
