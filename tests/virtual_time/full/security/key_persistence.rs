//! Key and label changes survive restarts and power failures, and lock out no member that may return.

use std::time::Duration;
use std::{fs, io};

use actix_memberlist::cluster_keys::Rollout;
use actix_memberlist::discover::{JoinError, Refusal};
use actix_memberlist::member_info::UpdateError;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, ClusterBuilder, Config, KeyError, MemberState, StartError, Until};
use memberlist_protocol::keyring::Keys;
use memberlist_tests::directory::Directory;
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{WAIT_LIMIT, local, real};
use memberlist_tests::{World, addr, paused, secs};
use tokio::time::sleep;

use super::sealed_cluster::{agree, key, keys, rotate};

/// A node's keyring file and rejoin file.
#[derive(Clone)]
struct Disk {
    keyring: MemoryStore,
    rejoin: MemoryStore,
}

impl Disk {
    fn new() -> Self {
        Self { keyring: MemoryStore::new(), rejoin: MemoryStore::new() }
    }
}

/// An encrypted cluster whose nodes keep their files across restarts. Initially, every node is configured with
/// key 1 and the label `old`.
struct PersistentCluster {
    world: World,
    /// The disk of each node, by the node's index.
    disks: Vec<Disk>,
    /// The number of node starts so far, which gives each instance a random seed of its own.
    starts: u64,
}

impl PersistentCluster {
    async fn new(seed: u64, size: usize) -> Self {
        let mut cluster = Self { world: World::new(seed, Config::lan()), disks: Vec::new(), starts: 0 };
        for index in 0..size {
            cluster.disks.push(Disk::new());
            cluster.start(index, |builder| builder).await;
        }
        cluster.world.meet().await;

        // Wait until each node has written its rejoin file.
        sleep(WAIT_LIMIT).await;
        cluster
    }

    /// Starts or restarts a node with its initial configuration plus `configure`. Kills a running instance
    /// first.
    async fn start(&mut self, index: usize, configure: impl FnOnce(ClusterBuilder) -> ClusterBuilder) {
        self.starts += 1;
        let is_restart = index < self.world.nodes.len();
        if is_restart {
            self.world.kill(index).await;
        }

        let disk = &self.disks[index];
        let builder = self.world.builder(index).key(key(1)).label("old").rng_seed(self.starts);
        let builder = builder.memory_keyring(&disk.keyring).memory_store(&disk.rejoin);
        self.world.add(configure(builder)).await;

        if is_restart {
            // The new instance is the last node. Move it to the place of the previous instance.
            self.world.nodes.swap_remove(index);
        }
    }

    /// Kills a node, and waits until the first `observers` nodes declare it dead.
    async fn kill_and_wait_until_dead(&self, index: usize, observers: usize) {
        self.world.kill(index).await;
        let is_dead = |world: &World| world.all_hold(0..observers, index, MemberState::Dead);
        self.world.wait_until(WAIT_LIMIT, is_dead).await.expect("the member should be dead");
    }

    /// Kills all nodes, undoes what they wrote while they stopped, and starts them again without seeds.
    async fn power_cut(&mut self) {
        let keyring_files: Vec<_> = self.disks.iter().map(|disk| disk.keyring.record()).collect();
        let rejoin_files: Vec<_> = self.disks.iter().map(|disk| disk.rejoin.record()).collect();
        for index in 0..self.disks.len() {
            self.world.kill(index).await;
        }

        for (index, disk) in self.disks.iter().enumerate() {
            disk.keyring.put(keyring_files[index].clone());
            disk.rejoin.put(rejoin_files[index].clone());
        }

        for index in 0..self.disks.len() {
            self.start(index, |builder| builder).await;
        }
    }

    /// Waits until the first `count` nodes see each other as alive. Panics on a timeout.
    async fn assert_all_alive(&self, count: usize) {
        assert!(agree(&self.world, count).await, "{}", self.world.disagreements(count));
    }

    /// Rotates the cluster to the key with the number `new_key`, led by the node `leader`.
    async fn rotate(&self, leader: usize, new_key: u8, timeout: Duration) -> Result<Rollout, Rollout> {
        rotate(&self.world.nodes[leader], new_key, timeout).await
    }

    /// Returns each node's label, with the other labels that the node accepts.
    fn labels(&self) -> Vec<(String, Vec<String>)> {
        self.world.nodes.iter().map(Cluster::labels).collect()
    }
}

/// Asserts that `seed` refuses a join of `node` because of the node's key.
async fn assert_key_is_refused(node: &Cluster, seed: &str) {
    let result = node.join(&[seed]).await;
    assert_eq!(result.err(), Some(JoinError::Refused(Refusal::Key)));
}

/// Builds an expected result of [`Cluster::labels`].
fn labels(label: &str, accepted: &[&str]) -> (String, Vec<String>) {
    let accepted = accepted.iter().copied().map(str::to_owned).collect();
    (label.to_owned(), accepted)
}

#[test]
fn new_key_survives_restart_and_power_failure_and_the_old_key_is_refused() {
    Log::of(async |log| {
        let mut cluster = PersistentCluster::new(1, 4).await;
        cluster.rotate(2, 2, WAIT_LIMIT).await.expect("all members should apply the change");
        cluster.start(3, |builder| builder).await;
        assert_eq!(keys(&cluster.world.nodes[3]), [key(2)]);
        let warned = log.with("instead of the configured key");
        let (new, old) = (key(2).id(), key(1).id());
        let fields = format!("in_use={new} configured={old}");
        assert!(warned.len() == 1 && warned[0].fields.contains(&fields), "{warned:?}");
        cluster.assert_all_alive(4).await;

        cluster.power_cut().await;
        cluster.assert_all_alive(4).await;
        assert!(cluster.world.nodes.iter().all(|node| keys(node) == [key(2)]));
        let thief =
            cluster.world.builder(4).key(key(1)).label("old").start().await.expect("the node should start");
        assert_key_is_refused(&thief, "10.0.0.1").await;
        let shown = format!("{:?}", log.lines());
        assert!(!shown.contains("0101010101") && !shown.contains("AQEBAQ"), "{shown}");
    });
}

#[test]
fn corrected_key_replaces_a_wrong_initial_key() {
    Log::of(async |log| {
        let mut cluster = PersistentCluster::new(11, 3).await;
        cluster.disks.push(Disk::new());
        cluster.start(3, |builder| builder.key(key(9))).await;
        assert_key_is_refused(&cluster.world.nodes[3], "10.0.0.1").await;
        // Now the key in the file and the configured one are both wrong.
        cluster.start(3, |builder| builder.key(key(8))).await;
        assert_key_is_refused(&cluster.world.nodes[3], "10.0.0.1").await;
        assert_eq!(keys(&cluster.world.nodes[3]), [key(9)]);
        let tried = log.with("peer refused this node");
        assert!(
            tried.last().expect("the refusal should be logged").text.contains(&key(8).id().to_string()),
            "{tried:?}"
        );

        cluster.start(3, |builder| builder).await;
        assert_eq!(
            keys(&cluster.world.nodes[3]),
            [key(9)],
            "the stored key may come from a rotation and must be kept"
        );
        cluster.world.nodes[3].join(&["10.0.0.1"]).await.expect("the corrected key should be tried");
        cluster.assert_all_alive(4).await;
        assert_eq!(keys(&cluster.world.nodes[3]), [key(1)], "the wrong key should be removed");
        let text = cluster.disks[3].keyring.record().expect("the file should have been saved");
        assert_eq!(Keys::decode(&text), Ok(Keys::new(key(1))));
    });
}

#[test]
fn node_that_missed_a_rotation_comes_back_with_the_new_key_configured() {
    paused(async {
        let mut cluster = PersistentCluster::new(12, 4).await;
        // The stored key comes from the configuration in the first round, and from a rotation in the second.
        for new in [2, 4] {
            cluster.kill_and_wait_until_dead(3, 3).await;
            cluster.world.nodes[0].force_leave("n003").await.expect("the member should be dead");
            cluster.rotate(0, new, WAIT_LIMIT).await.expect("the remaining members should apply the change");
            cluster.start(3, |builder| builder.seeds("10.0.0.1")).await;
            sleep(WAIT_LIMIT).await;
            assert_eq!(
                cluster.world.nodes[3].view().alive_count(),
                1,
                "the old key should not allow a rejoin"
            );
            cluster.start(3, |builder| builder.key(key(new)).seeds("10.0.0.1")).await;
            cluster.assert_all_alive(4).await;
            cluster.rotate(1, new + 1, WAIT_LIMIT).await.expect("all members should be alive");
            assert_eq!(keys(&cluster.world.nodes[3]), [key(new + 1)]);
        }
    });
}

#[test]
fn retired_key_is_not_reloaded_from_the_configuration() {
    paused(async {
        let mut cluster = PersistentCluster::new(13, 3).await;
        cluster.rotate(0, 2, WAIT_LIMIT).await.expect("all members should apply the change");
        cluster.power_cut().await;
        let thief =
            cluster.world.builder(9).key(key(1)).label("old").start().await.expect("the node should start");
        cluster.world.network.partition(&[addr(2), addr(9)], &[0, 1].map(addr));
        cluster.start(2, |builder| builder.seeds("10.0.0.10")).await;
        sleep(WAIT_LIMIT).await;
        let node = &cluster.world.nodes[2];
        assert_eq!((keys(node), node.view().alive_count()), (vec![key(2)], 1));
        assert_key_is_refused(node, "10.0.0.10").await;
        assert_eq!(thief.view().alive_count(), 1);
    });
}

#[test]
fn key_rotation_fails_at_a_member_that_cannot_save_its_keys() {
    paused(async {
        let cluster = PersistentCluster::new(2, 3).await;
        let disk = &cluster.disks[2].keyring;
        disk.fail(Some(io::ErrorKind::StorageFull));
        let report = cluster.rotate(0, 2, secs(5)).await.expect_err("a disk is full");
        assert_eq!((report.step, report.members, report.acknowledged), ("install", 3, 2));
        let (id, why) = report.failed.iter().next().expect("the report should name a member");
        assert!(id.name() == "n002" && why.contains("no storage space"), "{report}");
        let ring = cluster.world.nodes[2].keyring().expect("the node should have a keyring");
        assert_eq!(ring.install(key(3)), Err(KeyError::NotKept(io::ErrorKind::StorageFull)));
        assert_eq!(ring.list(), [key(1)]);
        disk.fail(None);
        cluster.rotate(0, 2, WAIT_LIMIT).await.expect("the rotation should succeed after the disk recovers");
        for disk in &cluster.disks {
            let text = disk.keyring.record().expect("the file should have been saved");
            assert_eq!(Keys::decode(&text), Ok(Keys::new(key(2))));
        }
    });
}

#[test]
fn crashed_leader_resumes_key_rotation_from_its_file() {
    paused(async {
        let mut cluster = PersistentCluster::new(3, 4).await;
        cluster.world.network.partition(&[addr(3)], &[0, 1, 2].map(addr));
        let report = cluster.rotate(0, 2, secs(3)).await.expect_err("one member is unreachable");
        assert_eq!((report.step, report.failed.len()), ("install", 1), "{report}");
        cluster.power_cut().await;
        assert_eq!(keys(&cluster.world.nodes[0]), [key(1), key(2)]);
        cluster.world.network.heal();
        cluster.assert_all_alive(4).await;
        assert_eq!(keys(&cluster.world.nodes[3]), [key(1)]);
        cluster.rotate(0, 2, WAIT_LIMIT).await.expect("the key should still be distributable");
        assert!(cluster.world.nodes.iter().all(|node| keys(node) == [key(2)]));
    });
}

#[test]
fn rotation_stops_at_a_dead_member_that_its_leader_never_met() {
    paused(async {
        let mut cluster = PersistentCluster::new(4, 4).await;
        cluster.kill_and_wait_until_dead(3, 3).await;
        let id = cluster.world.nodes[3].view().local().id.clone();
        let late =
            cluster.world.builder(4).key(key(1)).label("old").start().await.expect("the node should start");
        late.join(&["10.0.0.2"]).await.expect("the join should succeed");
        assert!(late.ready(Until::Members(4), WAIT_LIMIT).await.unwrap().is_met());
        sleep(WAIT_LIMIT).await;
        assert!(late.view().get("n003").is_none(), "the late node should not know the dead member");
        let ring = late.keyring().expect("the node should have a keyring");
        let within = secs(3);
        for report in [
            ring.rotate_cluster(&late, key(2), within).await,
            late.relabel_cluster("new", within).await,
            late.seal_cluster(within).await,
        ] {
            let report = report.expect_err("a dead member may return");
            assert_eq!((report.step, report.members, report.acknowledged), ("nothing", 5, 0), "{report}");
            assert_eq!(report.failed.keys().collect::<Vec<_>>(), [&id], "{report}");
        }
        for node in cluster.world.nodes[..3].iter().chain([&late]) {
            assert_eq!((keys(node), node.labels().1), (vec![key(1)], vec![]), "nothing should have changed");
        }

        // The dead member returns with its old key.
        cluster.start(3, |builder| builder).await;
        cluster.world.nodes[3]
            .join(&["10.0.0.1"])
            .await
            .expect("the old key or label should still be accepted");
        cluster.assert_all_alive(4).await;
        ring.rotate_cluster(&late, key(2), WAIT_LIMIT).await.expect("all members should be alive");
        assert!(cluster.world.nodes.iter().all(|node| keys(node) == [key(2)]));
    });
}

#[test]
fn force_leave_works_for_a_member_that_the_node_never_met() {
    paused(async {
        let cluster = PersistentCluster::new(5, 4).await;
        cluster.kill_and_wait_until_dead(3, 3).await;
        let late =
            cluster.world.builder(4).key(key(1)).label("old").start().await.expect("the node should start");
        late.join(&["10.0.0.1"]).await.expect("the join should succeed");
        assert!(late.ready(Until::Members(4), WAIT_LIMIT).await.unwrap().is_met());
        assert_eq!(late.force_leave("n009").await, Err(UpdateError::Unknown));
        let ring = late.keyring().expect("the node should have a keyring");
        late.force_leave("n003").await.expect("the peers know the member");
        ring.rotate_cluster(&late, key(2), WAIT_LIMIT)
            .await
            .expect("the rotation should succeed after the forced leave");
        assert!(cluster.world.all_hold(0..3, 3, MemberState::Left));
        assert!(cluster.world.nodes[..3].iter().all(|node| keys(node) == [key(2)]));
    });
}

#[test]
fn rotation_stops_at_a_member_that_did_not_return_from_a_power_cut() {
    paused(async {
        let mut cluster = PersistentCluster::new(6, 4).await;
        sleep(secs(10)).await;
        let id = cluster.world.id(3);
        for i in 0..4 {
            cluster.world.kill(i).await;
        }
        for i in 0..3 {
            cluster.start(i, |builder| builder).await;
        }
        let leader = cluster.world.nodes[0].clone();
        assert!(leader.ready(Until::Members(3), WAIT_LIMIT).await.unwrap().is_met());
        let report = cluster.rotate(0, 2, secs(3)).await.expect_err("a member may return");
        assert_eq!((report.step, report.failed.keys().collect()), ("nothing", vec![&id]), "{report}");
        leader.force_leave("n003").await.expect("the node remembers the member");
        cluster.rotate(0, 2, WAIT_LIMIT).await.expect("no member is expected back");
    });
}

#[test]
fn member_that_left_is_expected_back_for_minutes_unless_forced_to_leave() {
    paused(async {
        let mut cluster = PersistentCluster::new(9, 4).await;
        let leader = cluster.world.nodes[0].clone();
        let expected =
            || leader.expected_back().iter().map(|member| member.name().to_owned()).collect::<Vec<_>>();
        for is_gone in [false, true] {
            cluster.world.kill(2).await;
            cluster.world.nodes[3].leave(WAIT_LIMIT).await.expect("the node should be running");
            cluster.world.kill(3).await;
            let away =
                |w: &World| w.all_hold(0..2, 2, MemberState::Dead) && w.all_hold(0..2, 3, MemberState::Left);
            cluster
                .world
                .wait_until(WAIT_LIMIT, away)
                .await
                .expect("one member should be dead and one should have left");
            let mut names = expected();
            names.sort_unstable();
            assert_eq!(names, ["n002", "n003"]);
            if is_gone {
                leader.force_leave("n003").await.expect("the forced leave should succeed");
            } else {
                sleep(secs(5 * 60)).await;
            }
            assert_eq!(expected(), ["n002"]);
            for i in [2, 3] {
                cluster.start(i, |builder| builder.seeds("10.0.0.1")).await;
            }
            cluster.assert_all_alive(4).await;
            assert!(expected().is_empty());
        }
    });
}

#[test]
fn member_that_got_the_new_key_before_leaving_can_rejoin() {
    paused(async {
        let mut cluster = PersistentCluster::new(10, 3).await;
        let ring = cluster.world.nodes[2].keyring().expect("the node should have a keyring");
        ring.install(key(2)).expect("the keyring should have capacity");
        cluster.world.nodes[2].leave(WAIT_LIMIT).await.expect("the node should be running");
        cluster.world.kill(2).await;
        cluster.rotate(0, 2, WAIT_LIMIT).await.expect("the remaining members should apply the change");
        cluster.start(2, |builder| builder.seeds("10.0.0.1")).await;
        cluster.assert_all_alive(3).await;
        assert_eq!(keys(&cluster.world.nodes[2])[0], key(2));
    });
}

#[test]
fn label_is_changed_by_restarts_in_three_steps_and_stays_changed() {
    paused(async {
        let mut cluster = PersistentCluster::new(6, 4).await;
        for (own, accepted) in [("old", vec!["new"]), ("new", vec!["old"]), ("new", vec![])] {
            for i in 0..4 {
                let accepted = accepted.iter().map(|label| (*label).to_owned());
                cluster.start(i, |builder| builder.label(own).accept_labels(accepted)).await;
                cluster.assert_all_alive(4).await;
                // Wait for peers to gossip about the restart.
                sleep(secs(5)).await;
            }
            assert_eq!(cluster.labels(), vec![labels(own, &accepted); 4]);
        }
    });
}

#[test]
fn changed_label_survives_a_power_cut_until_the_configuration_changes() {
    Log::of(async |log| {
        let mut cluster = PersistentCluster::new(7, 4).await;
        cluster.world.nodes[1]
            .relabel_cluster("new", WAIT_LIMIT)
            .await
            .expect("all members should apply the change");
        cluster.power_cut().await;
        assert_eq!(cluster.labels(), vec![labels("new", &[]); 4]);
        cluster.assert_all_alive(4).await;
        let warned = log.with("update the label in the configuration");
        assert!(warned.len() == 4 && warned[0].fields.contains("label=new configured=old"), "{warned:?}");

        // Some nodes restart with the new label configured, one of them as a step of a rolling label change.
        cluster.start(0, |builder| builder.label("new")).await;
        cluster.start(1, |builder| builder.accept_labels(["new".to_owned()])).await;
        cluster.assert_all_alive(4).await;
        assert_eq!(cluster.labels()[..3], [labels("new", &[]), labels("new", &["old"]), labels("new", &[])]);
        cluster.start(2, |builder| builder.label("bank")).await;
        assert_eq!(cluster.labels()[2], labels("bank", &[]));
    });
}

#[test]
fn label_change_resumes_after_a_power_failure() {
    paused(async {
        let mut cluster = PersistentCluster::new(8, 4).await;
        // The change was half done: two nodes send the new label.
        for (i, node) in cluster.world.nodes.iter().enumerate() {
            let (own, other) = if i < 2 { ("new", "old") } else { ("old", "new") };
            node.set_labels(own, &[other]).expect("the value should be within the size limit");
        }
        sleep(secs(1)).await;
        let before = cluster.labels();
        cluster.power_cut().await;
        assert_eq!(cluster.labels(), before);
        cluster.assert_all_alive(4).await;
        cluster.world.nodes[3]
            .relabel_cluster("new", WAIT_LIMIT)
            .await
            .expect("all members should apply the change");
        assert_eq!(cluster.labels(), vec![labels("new", &[]); 4]);
    });
}

mod real_time {
    use super::*;

    #[test]
    fn keyring_file_is_owner_only_and_follows_a_rotation() {
        real(async {
            let dir = Directory::new();
            let file = dir.file("keyring");
            let a = local("a").key(key(1)).keyring_file(&file).start().await.expect("the node should start");
            let b = local("b").key(key(1)).start().await.expect("the node should start");
            b.join(&[&a.view().local().addr.to_string()]).await.expect("the join should succeed");
            let ring = b.keyring().expect("the node should have a keyring");
            ring.rotate_cluster(&b, key(2), WAIT_LIMIT).await.expect("both members should apply the change");
            a.shutdown().await;
            let text = fs::read_to_string(&file).expect("a file");
            assert_eq!(text, "[\n  \"AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=\"\n]\n");
            #[cfg(unix)]
            {
                use std::os::unix::fs::PermissionsExt;
                assert_eq!(fs::metadata(&file).expect("a file").permissions().mode() & 0o777, 0o600);
            }
            let a =
                local("a").keyring_file(&file).start().await.expect("the keyring file should be sufficient");
            assert_eq!(keys(&a), [key(2)]);
            b.shutdown().await;
            a.shutdown().await;
        });
    }

    #[test]
    fn a_node_does_not_start_with_its_old_key_when_its_file_cannot_be_read() {
        real(async {
            let dir = Directory::new();
            let path = |name: &str| dir.file(name);
            dir.write("empty", "");
            dir.write("damaged", "[\"AgICAgICAgICAgICAgICAgIC");
            dir.write("words", "my secret\n");
            fs::create_dir(path("directory")).expect("a directory");
            for (name, words) in [
                ("empty", "the list of keys is empty"),
                ("damaged", "not a JSON array of strings: see line 1"),
                ("words", "key 1 of the list is neither base64 nor hexadecimal"),
                ("directory", "cannot be read: not a regular file"),
                ("missing/keyring", "cannot be written: "),
                ("empty/keyring", "cannot be "),
            ] {
                let file = path(name);
                let error = local("a").key(key(1)).keyring_file(&file).start().await.expect_err(name);
                let text = error.to_string();
                assert!(matches!(error, StartError::KeyringFile { .. }), "{text}");
                assert!(text.contains(words) && text.contains(name) && !text.contains("secret"), "{text}");
            }
            let error = local("a").keyring_file(path("none")).start().await.expect_err("there is no key");
            assert!(
                error.to_string().contains("for the first start, also provide the cluster's key"),
                "{error}"
            );
            assert!(!path("none").exists());
        });
    }

    #[cfg(unix)]
    #[test]
    fn world_readable_keyring_file_is_used_and_then_restricted() {
        use std::os::unix::fs::PermissionsExt;
        let dir = Directory::new();
        let file = dir
            .write("keyring", "\u{feff}0202020202020202020202020202020202020202020202020202020202020202\r\n");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644))
            .expect("the test should own the resource");
        real(async {
            let node =
                local("a").key(key(1)).keyring_file(&file).start().await.expect("the node should start");
            assert_eq!(keys(&node), [key(2)]);
            // The temporary file, which is written first, cannot be created.
            fs::create_dir(dir.file("keyring.new")).expect("a directory");
            let ring = node.keyring().expect("the node should have a keyring");
            assert!(matches!(ring.install(key(3)), Err(KeyError::NotKept(_))));
            fs::remove_dir(dir.file("keyring.new")).expect("a directory");
            ring.install(key(3)).expect("the file should be writable again");
            assert_eq!(fs::metadata(&file).expect("a file").permissions().mode() & 0o777, 0o600);
            node.shutdown().await;
        });
    }
}
