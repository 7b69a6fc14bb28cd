//! Joining through seeds. Each node is counted once, both sides refuse a duplicate name, and any number of
//! unresponsive seeds does not delay a join.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use actix_memberlist::discover::{JoinError, Joined, Refusal};
use actix_memberlist::internal::LogCause;
use actix_memberlist::{Cluster, Config, MemberEvent, MemberState, Phase, Replay, Until};
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{IMMEDIATE, World, addr, drain, events, ms, paused, secs, seed, silent};
use tokio::time::{Instant, sleep, timeout};
use tracing::Level;

/// Returns the state, instance ID and address of each known member, by name.
fn table(node: &Cluster) -> BTreeMap<String, (MemberState, u64, SocketAddr)> {
    node.view().all().map(|m| (m.name().to_owned(), (m.state, m.id.run(), m.addr))).collect()
}

#[test]
fn join_counts_each_node_once_however_many_seeds_lead_to_it() {
    paused(async {
        let mut world = World::cluster(15, Config::lan(), 2).await;
        world.start(1).await;
        let first =
            ["10.0.0.1:7946", "10.0.0.1", "n000/10.0.0.1:7946", "[::ffff:10.0.0.1]:7946", "10.0.0.1:7946"];
        let joined = world.nodes[2].join(&first).await.expect("a node joins");
        let id = |i: usize| world.nodes[i].view().local().id.clone();
        assert_eq!((joined.reached, joined.failed.len()), (vec![id(0)], 0));

        let seeds: Vec<&str> = first.into_iter().chain(["10.0.0.3", "10.0.0.2", "10.0.0.99"]).collect();
        let joined = world.nodes[2].join(&seeds).await.expect("a node joins");
        assert_eq!(joined.reached, [id(0), id(1)]);
        assert_eq!(joined.failed[0], ("10.0.0.3".to_owned(), JoinError::Oneself));
        assert!(matches!(&joined.failed[1..], [(_, JoinError::Unreachable(..))]), "{:?}", joined.failed);
    });
}

#[test]
fn seed_without_a_port_means_the_default_one_to_a_node_on_a_random_port() {
    paused(async {
        let world = World::cluster(16, Config::lan(), 1).await;
        let bind = SocketAddr::new(addr(1).ip(), 0);
        let node = world.builder(1).bind_addr(bind).start().await.expect("a node starts");
        assert_ne!(node.view().local().addr.port(), addr(0).port());
        let joined = node.join(&["10.0.0.1"]).await.expect("a node joins");
        assert_eq!(joined.reached, [world.nodes[0].view().local().id.clone()]);
    });
}

#[test]
fn unreachable_seed_without_a_port_is_reported_with_the_port_tried() {
    paused(async {
        let world = World::cluster(16, Config::lan(), 1).await;
        let node = world
            .builder(1)
            .bind_addr(SocketAddr::new(addr(1).ip(), 8000))
            .start()
            .await
            .expect("the node starts");
        let told = node.join(&["10.0.0.1"]).await.expect_err("no node listens on that port").to_string();
        assert!(told.contains("10.0.0.1:8000") && told.ends_with("(did you mean 7946?)"), "{told}");
        let told = node.join(&["10.0.0.1:8000"]).await.expect_err("no node listens on that port").to_string();
        assert!(!told.contains("7946"), "{told}");
    });
}

#[test]
fn join_of_no_seeds_or_of_the_node_itself_is_an_error() {
    paused(async {
        let world = World::new(15, Config::lan());
        // The advertised address differs from the bind address.
        let away = addr(400);
        let node = world.builder(0).advertise_addr(away).start().await.expect("a node starts");
        assert_eq!(node.view().local().addr, away);
        assert_eq!(node.join(&[]).await.err(), Some(JoinError::NoSeeds));
        for own in [away.to_string(), seed(0), "[::ffff:10.0.0.1]:7946".into(), format!("n000/{away}")] {
            assert_eq!(node.join(&[&own]).await.err(), Some(JoinError::Oneself), "{own}");
        }
        let both =
            node.join(&[&seed(0), &away.to_string()]).await.expect_err("both seeds are the node itself");
        assert!(matches!(both, JoinError::NoneReached(failed) if failed.len() == 2));
        assert_eq!(node.view().all().count(), 1);
    });
}

#[test]
fn joiner_with_a_taken_name_is_refused_on_both_sides() {
    paused(async {
        let world = World::cluster(17, Config::lan(), 3).await;
        let before: Vec<_> = world.nodes.iter().map(table).collect();
        let mut watches: Vec<_> = world.nodes.iter().map(|node| events(node, Replay::None)).collect();
        // A second node named n001.
        let rival = world.builder(1).bind_addr(addr(7)).rng_seed(1).start().await.expect("a node starts");
        for at in [0, 1, 2] {
            let error = rival.join(&[&seed(at)]).await.expect_err("the name is taken");
            assert_eq!(error, JoinError::Refused(Refusal::NameTaken), "by n{at:03}");
        }
        let error = rival.join(&[&seed(0), &seed(1), &seed(2)]).await.expect_err("the name is taken");
        let JoinError::NoneReached(failed) = error else { panic!("{error}") };
        assert_eq!(failed.len(), 3);
        assert!(failed.iter().all(|(_, error)| *error == JoinError::Refused(Refusal::NameTaken)));
        sleep(secs(120)).await;
        assert_eq!(world.nodes.iter().map(table).collect::<Vec<_>>(), before);
        assert_eq!(rival.view().all().count(), 1, "{:?}", rival.view());
        for watch in &mut watches {
            assert_eq!(conflicts(drain(watch).await), [(addr(1), addr(7))]);
        }
    });
}

/// Returns the addresses of the kept member and of its rival for each event. Panics if an event is neither a conflict nor
/// the end of a start.
fn conflicts(events: Vec<MemberEvent>) -> Vec<(SocketAddr, SocketAddr)> {
    let addresses = |event| match event {
        MemberEvent::Conflict { kept, other, .. } => Some((kept.addr, other)),
        MemberEvent::Updated { before, .. } if before.phase() == Phase::Starting => None,
        event => panic!("not a conflict: {event}"),
    };
    events.into_iter().filter_map(addresses).collect()
}

#[test]
fn taken_name_is_reported_once_per_second() {
    paused(async {
        let world = World::cluster(17, Config::lan(), 2).await;
        let mut watch = events(&world.nodes[0], Replay::None);
        let rival = world.builder(1).bind_addr(addr(7)).rng_seed(1).start().await.expect("a node starts");

        let start = Instant::now();
        for (millis, expected) in [(0, 1), (900, 0), (1100, 1)] {
            tokio::time::sleep_until(start + ms(millis)).await;
            rival.join(&[&seed(0)]).await.expect_err("the name is taken");
            assert_eq!(conflicts(drain(&mut watch).await).len(), expected, "after {millis} ms");
        }
    });
}

#[test]
fn taken_name_is_reported_by_both_of_two_lone_nodes() {
    paused(async {
        let world = World::cluster(17, Config::lan(), 1).await;
        let rival = world.builder(0).bind_addr(addr(7)).rng_seed(1).start().await.expect("a node starts");
        let mut at_seed = events(&world.nodes[0], Replay::None);
        let mut at_rival = events(&rival, Replay::None);

        assert_eq!(rival.join(&[&seed(0)]).await.err(), Some(JoinError::Refused(Refusal::NameTaken)));
        sleep(secs(120)).await;

        assert_eq!(conflicts(drain(&mut at_seed).await), [(addr(0), addr(7))]);
        assert_eq!(conflicts(drain(&mut at_rival).await), [(addr(7), addr(0))]);
    });
}

#[test]
fn node_with_a_taken_name_cannot_be_joined_either() {
    paused(async {
        for joiner in [0, 1] {
            let world = World::cluster(17, Config::lan(), 3).await;
            let before: Vec<_> = world.nodes.iter().map(table).collect();
            let rival = world.builder(1).bind_addr(addr(7)).rng_seed(1).start().await.expect("a node starts");
            let mut watch = events(&rival, Replay::None);
            let joined = world.nodes[joiner].join(&[&seed(7)]).await;
            sleep(secs(120)).await;
            assert_eq!(conflicts(drain(&mut watch).await), [(addr(7), addr(1))]);
            assert_eq!(world.nodes.iter().map(table).collect::<Vec<_>>(), before);
            assert_eq!(rival.view().all().count(), 1, "the join succeeded on one side: {:?}", rival.view());
            assert_eq!(joined.err(), Some(JoinError::Refused(Refusal::NameTaken)), "by n{joiner:03}");
        }
    });
}

/// Returns a world of unjoined nodes and 200 seeds. The first `cut` seeds never answer, the last ten are
/// live, and the rest refuse connections.
async fn with_seeds(cut: usize) -> (World, Vec<String>) {
    let mut world = World::new(32, silent());
    world.start(11).await;
    for i in 200..200 + cut {
        world.network.cut(addr(0), addr(i));
    }
    let seeds = (200..390).chain(1..11).map(seed).collect();
    (world, seeds)
}

async fn join_through(node: &Cluster, seeds: &[String]) -> Result<Joined, JoinError> {
    let seeds: Vec<_> = seeds.iter().map(String::as_str).collect();
    node.join(&seeds).await
}

#[test]
fn join_tries_seeds_concurrently_and_reports_each_result() {
    paused(async {
        let (world, seeds) = with_seeds(20).await;
        let start = Instant::now();
        let joined = join_through(&world.nodes[0], &seeds).await.expect("ten seeds are live");
        assert!(start.elapsed() <= Config::lan().join_timeout + IMMEDIATE, "{:?}", start.elapsed());
        assert_eq!(joined.reached.len(), 10);
        assert!(joined.failed.iter().map(|(seed, _)| seed).eq(&seeds[..190]), "{:?}", joined.failed);
        let (cut, refused) = joined.failed.split_at(20);
        assert!(cut.iter().all(|(_, error)| *error == JoinError::Timeout), "{cut:?}");
        assert!(refused.iter().all(|(_, error)| matches!(error, JoinError::Unreachable(..))), "{refused:?}");
    });
}

#[test]
fn unresponsive_seeds_do_not_block_live_seeds() {
    paused(async {
        let (world, seeds) = with_seeds(190).await;
        let joined = join_through(&world.nodes[0], &seeds).await;
        assert_eq!(joined.map(|joined| joined.reached.len()).ok(), Some(10));
    });
}

#[test]
fn cancelled_join_stops_dialling() {
    paused(async {
        let (world, mut seeds) = with_seeds(190).await;
        seeds.reverse();
        for i in 1..11 {
            world.network.cut(addr(0), addr(i));
        }
        assert!(timeout(secs(1), join_through(&world.nodes[0], &seeds)).await.is_err());
        // The cancellation reaches the node's actors asynchronously.
        sleep(IMMEDIATE).await;
        let before = world.network.stats();
        assert!(before.dials > 0);
        // Seeds that would answer now are not dialled, either.
        world.network.heal();
        sleep(secs(60)).await;
        let after = world.network.stats();
        assert_eq!((after.dials, after.chunks), (before.dials, before.chunks));
        assert_eq!(world.nodes[0].view().alive_count(), 1);
    });
}

#[test]
fn a_thousand_seeds_of_which_half_are_dead_are_joined_within_two_seconds() {
    paused(async {
        let (mut world, live) = (World::new(5, silent()), 50);
        world.start(live + 1).await;
        let black = 200..450;
        for i in black.clone() {
            world.network.cut(addr(0), addr(i));
        }
        // The seeds are 250 unresponsive addresses, 250 that refuse connections, and 500 for 50 live nodes.
        let dead = black.chain(450..700);
        let alive = (0..500).map(|i| 1 + i % live);
        let seeds: Vec<String> = dead.chain(alive).map(seed).collect();
        let (node, start) = (&world.nodes[0], Instant::now());
        let (joined, took) = tokio::join!(join_through(node, &seeds), async {
            assert!(node.ready(Until::Members(live + 1), secs(60)).await.unwrap().is_met());
            start.elapsed()
        });
        assert!(took <= secs(2), "{took:?}");
        let joined = joined.expect("half of the seeds answer");
        assert!(start.elapsed() <= Config::lan().join_timeout + ms(10), "{:?}", start.elapsed());
        assert_eq!((joined.reached.len(), joined.failed.len()), (live, 500));
    });
}

#[test]
fn join_is_busy_while_other_joins_use_all_streams() {
    for (other_joins, expected) in [(3, None), (4, Some(JoinError::Busy))] {
        paused(async {
            let mut world = World::new(6, Config { max_streams: 4, ..silent() });
            world.start(2).await;
            for i in 200..200 + other_joins {
                world.network.cut(addr(0), addr(i));
                let node = world.nodes[0].clone();
                spawn(async move { node.join(&[&seed(i)]).await });
            }
            sleep(ms(10)).await;

            let error = world.nodes[0].join(&[&seed(1)]).await.err();
            assert_eq!(error, expected);
            assert_eq!(world.nodes[0].metrics().dropped["too_many_streams"], u64::from(expected.is_some()));
        });
    }
}

#[test]
fn unresponsive_seeds_do_not_exhaust_streams() {
    paused(async {
        let mut world = World::new(6, silent());
        world.start(2).await;
        for i in 200..1100 {
            world.network.cut(addr(0), addr(i));
        }
        let seeds: Vec<String> = (200..1100).chain([1]).map(seed).collect();
        let joined = join_through(&world.nodes[0], &seeds).await.expect("the last seed answers");
        assert_eq!((joined.reached.len(), joined.failed.len()), (1, 900));
        assert!(joined.failed.iter().all(|(_, error)| *error == JoinError::Timeout));
        assert_eq!(world.nodes[0].metrics().dropped["too_many_streams"], 0);
    });
}

#[test]
fn invalid_seed_is_reported_and_valid_seeds_are_joined() {
    paused(async {
        let world = World::cluster(4, Config::lan(), 2).await;
        let error = world.nodes[1].join(&["no-host!"]).await.expect_err("the seed is invalid");
        assert!(matches!(&error, JoinError::BadSeed { seed, .. } if seed == "no-host!"), "{error}");
        let long = "x!".repeat(10_000);
        let joined = world.nodes[1].join(&[&long, "10.0.0.1:0", &seed(0)]).await.expect("one seed is valid");
        assert_eq!(joined.reached, [world.nodes[0].view().local().id.clone()]);
        let [(_, JoinError::BadSeed { seed, .. }), (_, JoinError::BadSeed { reason, .. })] =
            &joined.failed[..]
        else {
            panic!("{:?}", joined.failed)
        };
        assert!(seed.len() <= 300 && reason.contains("port must not be 0"));
    });
}

/// The cause follows from the module that logs the line. Without it, `doctor` would report a failing seed twice.
#[test]
fn warning_about_failing_seeds_has_the_cause_joining() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        let _node = world.builder(1).seeds(seed(0)).start().await.unwrap();
        // During the first minute, a failing seed is not worth a warning.
        sleep(secs(180)).await;

        let lines = log.with("failed to join any seed of the source");
        let warning = lines.iter().find(|line| line.level == Level::WARN).expect("a warning about the seeds");
        assert_eq!(warning.cause, Some(LogCause::Joining));
        assert_eq!(log.with("the node has started")[0].cause, None);
    });
}
