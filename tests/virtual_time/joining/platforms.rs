//! Starts with `/etc/hosts`, with empty variables, and beside a peer that vanishes.

use actix::Arbiter;
use actix_memberlist::internal::builder_from_variables;
use actix_memberlist::{Config, MapOptions};
use memberlist_tests::{World, addr, paused, secs, seed};
use tokio::time::sleep;

use super::resolver::Names;

#[test]
fn node_recognizes_only_its_own_name_on_loopback() {
    for (name, resolved, is_own) in [
        ("web1", "127.0.1.1:7946", true),
        ("n000.example", "127.0.0.1:7946", true),
        ("web1", "127.0.1.1:7000", false),
        ("localhost", "127.0.0.1:7946", false),
        ("proxy", "127.255.0.1:7946", false),
    ] {
        paused(async {
            let world = World::new(1, Config::lan());
            let names = Names::default();
            names.set(name, [resolved.parse().unwrap()]);
            let node =
                world.builder(0).resolver(names).seeds([name.to_owned(), seed(1)]).start().await.unwrap();

            sleep(secs(60)).await;
            assert_eq!(node.readiness().is_ready(), is_own, "{name} at {resolved}");
        });
    }
}

/// Starts a node from these variables and further `seeds`. Returns the error of the start, if there is one.
fn start_error(variables: &[(&str, &str)], seeds: &str) -> Option<String> {
    paused(async {
        let world = World::new(1, Config::lan());
        let variables =
            variables.iter().map(|(name, value)| (format!("MEMBERLIST_{name}").into(), value.into()));
        let builder = builder_from_variables(variables).unwrap();
        let builder = builder.plaintext().network(world.network.clone()).arbiter(Arbiter::current());
        builder.seeds(seeds.to_owned()).start().await.err().map(|error| error.to_string())
    })
}

#[test]
fn empty_join_variable_stops_the_start_unless_the_node_is_on_loopback_or_has_other_seeds() {
    for empty in ["", " ", ","] {
        let variables = [("NAME", "web"), ("JOIN", empty), ("BIND", &seed(0))];
        let error = start_error(&variables, "").unwrap();
        assert!(error.contains("MEMBERLIST_JOIN is set but empty"), "{error}");

        assert_eq!(start_error(&variables, &seed(0)), None);
        assert_eq!(start_error(&variables[..2], ""), None);
    }
    assert_eq!(start_error(&[("NAME", "web"), ("BIND", &seed(0))], ""), None);
}

#[test]
fn unknown_variable_stops_only_a_start_without_seeds_and_the_error_suggests_the_right_one() {
    let cases = [
        ("SEEDS", "if it lists the seeds, rename it to MEMBERLIST_JOIN"),
        // The CLI has `MEMBERLIST_NODE`.
        ("NODES", "if it lists the seeds, rename it to MEMBERLIST_JOIN"),
        ("JION", "did you mean MEMBERLIST_JOIN?"),
        ("LABLE", "did you mean MEMBERLIST_LABEL?"),
    ];
    for (unknown, advice) in cases {
        let variables = [("NAME", "web"), (unknown, "secret")];
        let error = start_error(&variables, "").unwrap();
        assert!(error.contains(&format!("unknown variable MEMBERLIST_{unknown}")), "{error}");
        assert!(error.ends_with(advice), "{error}");
        assert!(!error.contains("secret"), "{error}");

        assert_eq!(start_error(&variables, &seed(0)), None);
    }

    for exempt in [("LOG", "debug"), ("CONFIG", "agent.toml"), ("URL", "x"), ("SERVICE_HOST", "10.0.0.1")] {
        assert_eq!(start_error(&[("NAME", "web"), exempt], ""), None);
    }
}

#[test]
fn replica_whose_only_peer_dies_before_the_first_sync_waits_until_that_peer_is_gone() {
    let endings: [fn(&World, &Names); 2] =
        [|_, names| names.set("all", [addr(1)]), |world, _| world.network.plug_in(addr(0))];
    for end in endings {
        paused(async {
            let mut world = World::new(1, Config::lan());
            let names = Names::default();
            names.set("all", [0, 1].map(addr));
            world.start(1).await;
            let node = world.builder(1).resolver(names.clone()).seeds("all").start().await.unwrap();
            sleep(secs(1)).await;

            world.network.unplug(addr(0));
            world.nodes[0].shutdown().await;
            let _map = node
                .shared_map_with::<u8, u8>("flags", MapOptions::new().with_readiness_check())
                .await
                .unwrap();
            sleep(secs(120)).await;
            assert!(!node.readiness().is_ready(), "the peer is silent, but listed");

            names.forget("all");
            sleep(secs(60)).await;
            assert!(!node.readiness().is_ready(), "DNS may be broken");

            names.set("all", [0, 1].map(addr));
            end(&world, &names);
            sleep(secs(20)).await;
            assert!(node.readiness().is_ready(), "{}", node.readiness());
        });
    }
}

#[test]
fn dead_peer_that_was_never_a_seed_may_still_be_running() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        for host in 0..2 {
            world.add(world.builder(host).seeds([seed(0)])).await;
        }
        sleep(secs(5)).await;
        world.network.unplug(addr(1));

        let map = world.nodes[0].shared_map_with::<u8, u8>("flags", MapOptions::new()).await.unwrap();
        sleep(secs(120)).await;
        assert!(!map.sync_state().is_synced());
    });
}
