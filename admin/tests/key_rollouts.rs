//! The log during a key rotation by rollouts, in virtual time.

use actix_memberlist::{Config, Key, Keyring};
use memberlist_tests::log::Log;
use memberlist_tests::{World, secs, seed};
use tokio::time::sleep;

const OLD: u8 = 1;
const NEW: u8 = 2;

fn keyring(keys: &[u8]) -> Keyring {
    let key = |byte: u8| Key::from_bytes(&[byte; 32]).unwrap();
    let ring = Keyring::new(key(keys[0]));
    for byte in &keys[1..] {
        ring.install(key(*byte)).unwrap();
    }
    ring
}

#[test]
fn joining_node_causes_a_warning_only_if_it_lacks_the_primary_key() {
    for (running, joining, warnings) in [
        (&[OLD, NEW], &[NEW, OLD][..], 0),
        (&[NEW, OLD], &[OLD, NEW], 0),
        (&[NEW, OLD], &[NEW], 0),
        (&[NEW, OLD], &[OLD], 1),
        (&[OLD, NEW], &[NEW], 1),
    ] {
        Log::of(async |log| {
            let mut world = World::new(1, Config::lan());
            world.add(world.builder(0).keyring(keyring(running))).await;
            world.add(world.builder(1).keyring(keyring(joining))).await;
            world.nodes[1].join(&[&seed(0)]).await.unwrap();
            sleep(secs(2)).await;

            assert_eq!(log.with("installed manually").len(), warnings, "{running:?} {joining:?}");
            assert_eq!(world.nodes[1].keyring().unwrap().list(), keyring(joining).list());
        });
    }
}
