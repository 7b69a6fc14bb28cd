//! Dead members are remembered across restarts, and a renamed node starts a new rejoin file.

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
        fleet.start(3, fleet.world.builder(3).bind(addr(9)).seeds([seed(0)])).await;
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
        let same_host = (addr(3).ip(), 7947).into();
        let second = fleet.world.builder(4).bind(same_host).memory_store(&fleet.stores[3]).seeds([seed(0)]);
        sleep(secs(10)).await;
        fleet.world.add(second).await;
        fleet.world.all_see(5, secs(30)).await;
        sleep(secs(30)).await;
        assert_eq!(fleet.world.nodes[4].metrics().rejoin_saves, 0);
        assert_eq!(fleet.world.nodes[4].metrics().rejoin_failing, 1);
    });
}
