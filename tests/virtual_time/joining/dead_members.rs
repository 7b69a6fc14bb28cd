//! Dead and absent members are remembered across restarts, and a renamed node starts a new rejoin file.

use actix_memberlist::store::MemoryStore;
use actix_memberlist::{ClusterBuilder, Config, MemberState};
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, paused, secs, seed};
use tokio::time::{Instant, sleep, sleep_until};

use super::names;

const RETENTION: u64 = 200;

/// Four nodes with rejoin files.
struct Fleet {
    world: World,
    stores: [MemoryStore; 4],
}

impl Fleet {
    async fn new() -> Self {
        let world = World::new(51, Config { dead_retention: secs(RETENTION), ..Config::lan() });
        let mut fleet = Self { world, stores: Default::default() };
        for i in 0..4 {
            fleet.world.add(fleet.builder(i)).await;
        }
        fleet.world.all_see(4, secs(30)).await;
        fleet
    }

    /// Starts a cluster in which node 3 has just been declared dead.
    async fn with_a_death() -> Self {
        let fleet = Self::new().await;
        fleet.world.kill(3).await;
        fleet.until_all_hold(MemberState::Dead).await;
        fleet
    }

    fn builder(&self, i: usize) -> ClusterBuilder {
        self.world.builder(i).memory_store(&self.stores[i]).seeds([0, 1].map(seed))
    }

    async fn until_all_hold(&self, state: MemberState) {
        let holds = |w: &World| w.all_hold(0..3, 3, state);
        assert!(self.world.wait_until(secs(30), holds).await.is_some(), "{}", self.world.disagreements(4));
    }

    async fn stop(&self, i: usize) {
        self.world.nodes[i].leave(secs(5)).await.expect("the node is running");
        self.world.kill(i).await;
    }

    async fn start(&mut self, i: usize, builder: ClusterBuilder) {
        self.world.nodes[i] = builder.start().await.expect("the node starts");
        sleep(secs(3)).await;
    }

    async fn rolling_restart(&mut self) {
        for i in 0..3 {
            self.stop(i).await;
            self.start(i, self.builder(i)).await;
        }
    }

    /// Kills all nodes, and starts all except node 3.
    async fn power_cut(&mut self) {
        sleep(secs(10)).await;
        for i in 0..4 {
            self.world.kill(i).await;
        }
        for i in 0..3 {
            self.start(i, self.builder(i)).await;
        }
    }

    /// Returns the names that each of the first three nodes expects back.
    fn expected_back(&self) -> [String; 3] {
        [0, 1, 2].map(|i| self.world.nodes[i].expected_back().iter().map(|member| member.name()).collect())
    }
}

#[test]
fn dead_member_is_remembered_across_restarts_until_its_retention_ends() {
    paused(async {
        let mut fleet = Fleet::with_a_death().await;
        let died = Instant::now();
        for _ in 0..3 {
            fleet.rolling_restart().await;
            sleep(secs(20)).await;
        }
        sleep_until(died + secs(RETENTION - 5)).await;
        for node in &fleet.world.nodes[..3] {
            assert_eq!(node.metrics().member_states["dead"]["n003"], 1);
            let expected: Vec<_> = node.expected_back().iter().map(|member| member.id.clone()).collect();
            assert_eq!(expected, [fleet.world.id(3)]);
        }
        sleep_until(died + secs(RETENTION + 2)).await;
        assert!((0..3).all(|i| fleet.world.state(i, 3).is_none()));
    });
}

#[test]
fn member_that_went_down_with_all_others_is_expected_back_until_the_retention_ends() {
    paused(async {
        let mut fleet = Fleet::new().await;
        fleet.power_cut().await;
        let restarted = Instant::now();
        assert_eq!(fleet.expected_back(), ["n003"; 3]);
        fleet.rolling_restart().await;
        fleet.power_cut().await;
        sleep_until(restarted + secs(RETENTION - 15)).await;
        assert_eq!(fleet.expected_back(), ["n003"; 3]);
        sleep_until(restarted + secs(RETENTION)).await;
        assert_eq!(fleet.expected_back(), [""; 3]);
    });
}

#[test]
fn missing_member_is_forgotten_when_it_returns_or_is_replaced() {
    for name in ["n003", "other"] {
        paused(async {
            let mut fleet = Fleet::new().await;
            fleet.power_cut().await;
            fleet.start(3, fleet.world.renamed(3, name).seeds([seed(0)])).await;
            assert_eq!(fleet.expected_back(), [""; 3], "{name}");
        });
    }
}

#[test]
fn member_that_left_is_expected_back_for_five_minutes_despite_restarts() {
    paused(async {
        let mut fleet = Fleet::new().await;
        fleet.stop(3).await;
        let left = Instant::now();
        for _ in 0..2 {
            sleep(secs(60)).await;
            fleet.rolling_restart().await;
        }
        sleep_until(left + secs(295)).await;
        assert_eq!(fleet.expected_back(), ["n003"; 3]);
        sleep_until(left + secs(302)).await;
        assert_eq!(fleet.expected_back(), [""; 3]);
    });
}

#[test]
fn member_that_left_is_not_expected_back_once_its_address_is_taken() {
    paused(async {
        let mut fleet = Fleet::new().await;
        fleet.stop(3).await;
        sleep(secs(1)).await;
        assert_eq!(fleet.expected_back(), ["n003"; 3]);
        fleet.start(3, fleet.world.renamed(3, "other").seeds([seed(0)])).await;
        assert_eq!(fleet.expected_back(), [""; 3]);
        fleet.stop(3).await;
        sleep(secs(1)).await;
        assert_eq!(fleet.expected_back(), ["other"; 3]);
    });
}

#[test]
fn crashed_node_relies_on_peers_that_kept_running() {
    paused(async {
        let mut fleet = Fleet::new().await;
        sleep(secs(10)).await;
        fleet.world.kill(2).await;
        fleet.stop(3).await;
        sleep(secs(1)).await;
        fleet.start(2, fleet.builder(2)).await;
        assert_eq!(fleet.expected_back()[2], "");
    });
}

#[test]
fn dead_member_is_replaced_by_a_live_member_at_its_address() {
    for is_dead_first in [true, false] {
        paused(async {
            let mut fleet = if is_dead_first { Fleet::with_a_death().await } else { Fleet::new().await };
            fleet.world.kill(3).await;
            fleet.start(3, fleet.world.renamed(3, "other").seeds([seed(0)])).await;
            sleep(secs(60)).await;
            for node in &fleet.world.nodes {
                assert_eq!(names(node), ["n000", "n001", "n002", "other"], "{is_dead_first}");
                assert!(node.view().get("n003").is_none() && node.expected_back().is_empty());
            }
        });
    }
}

#[test]
fn forced_leave_reaches_a_node_that_was_down_and_survives_restarts() {
    paused(async {
        let mut fleet = Fleet::with_a_death().await;
        fleet.rolling_restart().await;
        fleet.stop(2).await;
        fleet.world.nodes[0].force_leave("n003").await.expect("the member is dead");
        sleep(secs(10)).await;
        fleet.start(2, fleet.builder(2)).await;
        assert!(fleet.world.all_hold(0..3, 3, MemberState::Left));
        fleet.rolling_restart().await;
        assert!((0..3).all(|i| fleet.world.state(i, 3).is_none()));
    });
}

#[test]
fn leave_of_a_later_instance_wins_over_a_remembered_death() {
    paused(async {
        let mut fleet = Fleet::with_a_death().await;
        fleet.stop(2).await;
        fleet.start(3, fleet.builder(3)).await;
        fleet.stop(3).await;
        sleep(secs(10)).await;
        fleet.start(2, fleet.builder(2)).await;
        assert_eq!(fleet.world.state(2, 3), Some(MemberState::Left));
    });
}

#[test]
fn remembered_member_can_return_at_another_address_without_its_file() {
    paused(async {
        let mut fleet = Fleet::with_a_death().await;
        fleet.rolling_restart().await;
        assert!(fleet.world.all_hold(0..3, 3, MemberState::Dead));
        fleet.start(3, fleet.world.builder(3).bind_addr(addr(9)).seeds([seed(0)])).await;
        assert!(fleet.world.all_hold(0..3, 3, MemberState::Alive));
    });
}

#[test]
fn deaths_that_an_isolated_node_remembers_do_not_disturb_its_peers() {
    paused(async {
        let mut fleet = Fleet::new().await;
        fleet.world.network.unplug(addr(3));
        let is_alone = |w: &World| w.nodes[3].view().alive_count() == 1;
        fleet.world.wait_until(secs(150), is_alone).await.expect("the peers are declared dead");
        fleet.world.kill(3).await;
        fleet.world.network.plug_in(addr(3));
        let incarnations = |w: &World| [0, 1, 2].map(|i| w.nodes[i].view().local().incarnation);
        let before = incarnations(&fleet.world);
        fleet.world.nodes[3] = fleet.builder(3).start().await.expect("the node starts");
        assert_eq!(fleet.world.nodes[3].view().count(MemberState::Dead), 3);
        fleet.world.all_see(4, secs(3)).await;
        sleep(secs(10)).await;
        assert_eq!(incarnations(&fleet.world), before, "no peer had to refute its death");
    });
}

#[test]
fn node_that_has_left_does_not_rejoin_through_a_remembered_member() {
    paused(async {
        let mut fleet = Fleet::with_a_death().await;
        fleet.stop(2).await;
        fleet.start(2, fleet.world.builder(2).memory_store(&fleet.stores[2])).await;
        fleet.start(3, fleet.world.builder(3).seeds([seed(0)])).await;
        sleep(secs(120)).await;
        assert_eq!(fleet.world.state(2, 3), Some(MemberState::Dead));
        assert_eq!(fleet.world.nodes[2].view().alive_count(), 1);
    });
}

#[test]
fn renamed_node_replaces_its_dead_name_and_starts_a_new_rejoin_file() {
    Log::of(async |log| {
        let mut fleet = Fleet::with_a_death().await;
        fleet.rolling_restart().await;
        let renamed = |f: &Fleet| f.world.renamed(3, "other").memory_store(&f.stores[3]).seeds([seed(0)]);
        fleet.start(3, renamed(&fleet)).await;
        sleep(secs(10)).await;
        for node in &fleet.world.nodes {
            assert_eq!(names(node), ["n000", "n001", "n002", "other"]);
            assert_eq!((node.metrics().rejoin_failing, node.metrics().rejoin_failures), (0, 0));
        }
        fleet.stop(3).await;
        fleet.start(3, renamed(&fleet)).await;
        assert!(fleet.world.nodes[3].view().local().incarnation > 1, "the new file is used");
        assert_eq!(log.with("starting a new file").len(), 1);
    });
}

#[test]
fn rejoin_file_of_a_node_that_runs_on_the_same_host_is_kept() {
    paused(async {
        let mut fleet = Fleet::new().await;
        let same_host = (addr(3).ip(), 7947);
        let second =
            fleet.world.builder(4).bind_addr(same_host).memory_store(&fleet.stores[3]).seeds([seed(0)]);
        sleep(secs(10)).await;
        fleet.world.add(second).await;
        fleet.world.all_see(5, secs(30)).await;
        sleep(secs(30)).await;
        assert_eq!(fleet.world.nodes[4].metrics().rejoin_saves, 0);
        assert_eq!(fleet.world.nodes[4].metrics().rejoin_failing, 1);
    });
}
