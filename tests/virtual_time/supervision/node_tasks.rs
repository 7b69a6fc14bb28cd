//! The tasks that search for seeds and watch the host's addresses.

use actix_memberlist::{Config, Until, channel};
use memberlist_tests::log::Log;
use memberlist_tests::moving_host::{Machine, anywhere, eth, host};
use memberlist_tests::{World, addr, secs, seed};
use tokio::time::sleep;

use super::Restarted;

#[test]
fn search_for_seeds_continues_after_a_panic() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        log.panic_at("failed to join any seed of the source", 1);
        let (subscriber, events) = channel();
        let node = world.builder(1).seeds(seed(0)).subscribe_node(subscriber).start().await.unwrap();
        sleep(secs(60)).await;
        // The join alone would prove nothing, because partition healing also retries known seeds.
        assert!(node.metrics().discoveries > 1);
        let _seed = world.builder(0).start().await.unwrap();
        assert!(node.ready(Until::Members(2), secs(600)).await.unwrap().is_met());
        assert_eq!(Restarted(events).names().await, ["seeds"]);
        assert_eq!(node.metrics().restarts["Background"], 1);
        assert_eq!(log.with("background task panicked").len(), 1);
    });
}

#[test]
fn address_is_watched_after_a_panic() {
    Log::of(async |log| {
        let world = World::cluster(2, Config::lan(), 1).await;
        let machine = Machine::new(&world, &[1, 2, 3], host(&[eth(1)]));
        machine.moves(0, host(&[eth(1)]));
        let node = world
            .builder(1)
            .bind_addr(anywhere())
            .network(machine.clone())
            .seeds(seed(0))
            .start()
            .await
            .unwrap();
        let mut restarted = Restarted::subscribe(&node);
        // Let the join finish first, because a join also changes the address.
        sleep(secs(1)).await;
        log.panic_at("advertised address changed", 1);
        for place in [1, 2] {
            machine.moves(place, host(&[eth(place + 1)]));
            sleep(secs(60)).await;
            assert_eq!(node.view().local().addr, addr(place + 1));
        }
        assert_eq!(restarted.names().await, ["address"]);
    });
}
