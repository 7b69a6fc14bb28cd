//! Key and label changes survive restarts and power failures, and lock out no member that may return.

use std::time::Duration;
use std::{fs, io};

use actix_memberlist::store::MemoryStore;
use actix_memberlist::{
    Cluster, ClusterBuilder, Config, JoinError, KeyError, MemberState, Refusal, Rollout, StartError, Until,
    UpdateError,
};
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

/// An encrypted cluster of nodes that keep these files.
struct PersistentCluster {
    world: World,
    disks: Vec<Disk>,
    starts: u64,
}

impl PersistentCluster {
    async fn cluster(seed: u64, n: usize) -> Self {
        let mut kept = Self { world: World::new(seed, Config::lan()), disks: Vec::new(), starts: 0 };
        for i in 0..n {
            kept.disks.push(Disk { keyring: MemoryStore::new(), rejoin: MemoryStore::new() });
            kept.start(i, |builder| builder).await;
        }
        kept.world.meet().await;
        // Wait until each node has written its rejoin file.
        sleep(WAIT_LIMIT).await;
        kept
    }

    /// Starts or restarts a node with its initial configuration plus `change`. Kills a running instance
    /// first.
    async fn start(&mut self, i: usize, change: impl FnOnce(ClusterBuilder) -> ClusterBuilder) {
        self.starts += 1;
        if i < self.world.nodes.len() {
            self.world.kill(i).await;
        }
        let builder = self.world.builder(i).key(key(1)).label("old").rng_seed(self.starts);
        let builder = builder.memory_keyring(&self.disks[i].keyring).memory_store(&self.disks[i].rejoin);
        self.world.add(change(builder)).await;
        // Replace the previous instance, if any.
        if i + 1 < self.world.nodes.len() {
            self.world.nodes.swap_remove(i);
        }
    }

    /// Kills a node, and waits until the first `n` nodes declare it dead.
    async fn dies(&self, i: usize, n: usize) {
        self.world.kill(i).await;
        let dead = |w: &World| w.all_hold(0..n, i, MemberState::Dead);
        self.world.wait_until(WAIT_LIMIT, dead).await.expect("the member should be dead");
    }

    /// Kills all nodes, resets their files to what they were before, and starts the nodes
    /// again without seeds.
    async fn power_cut(&mut self) {
        let records = |disk: &Disk| (disk.keyring.record(), disk.rejoin.record());
        let before: Vec<_> = self.disks.iter().map(records).collect();
        for i in 0..self.disks.len() {
            self.world.kill(i).await;
        }
        for (disk, (keyring, rejoin)) in self.disks.iter().zip(before) {
            disk.keyring.put(keyring);
            disk.rejoin.put(rejoin);
        }
        for i in 0..self.disks.len() {
            self.start(i, |builder| builder).await;
        }
    }

    async fn agree(&self, n: usize) {
        assert!(agree(&self.world, n).await, "{}", self.world.disagreements(n));
    }

    async fn rotate(&self, i: usize, n: u8, within: Duration) -> Result<Rollout, Rollout> {
        rotate(&self.world.nodes[i], n, within).await
    }

    fn labels(&self) -> Vec<(String, Vec<String>)> {
        self.world.nodes.iter().map(Cluster::labels).collect()
    }
}

/// Checks that a node cannot join at that address because of its key.
async fn is_refused(node: &Cluster, seed: &str) {
    assert_eq!(node.join(&[seed]).await.err(), Some(JoinError::Refused(Refusal::Key)));
}

fn labels(own: &str, accepted: &[&str]) -> (String, Vec<String>) {
    (own.to_owned(), accepted.iter().map(|label| (*label).to_owned()).collect())
}

#[test]
fn new_key_survives_restart_and_power_failure_and_the_old_key_is_refused() {
    Log::of(async |log| {
        let mut kept = PersistentCluster::cluster(1, 4).await;
        kept.rotate(2, 2, WAIT_LIMIT).await.expect("all members should apply the change");
        kept.start(3, |builder| builder).await;
        assert_eq!(keys(&kept.world.nodes[3]), [key(2)]);
        let warned = log.with("instead of the configured key");
        let (new, old) = (key(2).id(), key(1).id());
        let fields = format!("in_use={new} configured={old}");
        assert!(warned.len() == 1 && warned[0].fields.contains(&fields), "{warned:?}");
        kept.agree(4).await;

        kept.power_cut().await;
        kept.agree(4).await;
        assert!(kept.world.nodes.iter().all(|node| keys(node) == [key(2)]));
        let thief =
            kept.world.builder(4).key(key(1)).label("old").start().await.expect("the node should start");
        is_refused(&thief, "10.0.0.1").await;
        let shown = format!("{:?}", log.lines());
        assert!(!shown.contains("0101010101") && !shown.contains("AQEBAQ"), "{shown}");
    });
}

#[test]
fn corrected_key_replaces_a_wrong_initial_key() {
    Log::of(async |log| {
        let mut kept = PersistentCluster::cluster(11, 3).await;
        kept.disks.push(Disk { keyring: MemoryStore::new(), rejoin: MemoryStore::new() });
        kept.start(3, |builder| builder.key(key(9))).await;
        is_refused(&kept.world.nodes[3], "10.0.0.1").await;
        // Now the key in the file and the configured one are both wrong.
        kept.start(3, |builder| builder.key(key(8))).await;
        is_refused(&kept.world.nodes[3], "10.0.0.1").await;
        assert_eq!(keys(&kept.world.nodes[3]), [key(9)]);
        let tried = log.with("peer refused this node");
        assert!(
            tried.last().expect("the refusal should be logged").text.contains(&key(8).id().to_string()),
            "{tried:?}"
        );

        kept.start(3, |builder| builder).await;
        assert_eq!(
            keys(&kept.world.nodes[3]),
            [key(9)],
            "the stored key may come from a rotation and must be kept"
        );
        kept.world.nodes[3].join(&["10.0.0.1"]).await.expect("the corrected key should be tried");
        kept.agree(4).await;
        assert_eq!(keys(&kept.world.nodes[3]), [key(1)], "the wrong key should be removed");
        let text = kept.disks[3].keyring.record().expect("the file should have been saved");
        assert_eq!(Keys::decode(&text), Ok(Keys::new(key(1))));
    });
}

#[test]
fn node_that_missed_a_rotation_comes_back_with_the_new_key_configured() {
    paused(async {
        let mut kept = PersistentCluster::cluster(12, 4).await;
        // The stored key comes from the configuration in the first round, and from a rotation in the second.
        for new in [2, 4] {
            kept.dies(3, 3).await;
            kept.world.nodes[0].force_leave("n003").await.expect("the member should be dead");
            kept.rotate(0, new, WAIT_LIMIT).await.expect("the remaining members should apply the change");
            kept.start(3, |builder| builder.seeds("10.0.0.1")).await;
            sleep(WAIT_LIMIT).await;
            assert_eq!(kept.world.nodes[3].view().alive_count(), 1, "the old key should not allow a rejoin");
            kept.start(3, |builder| builder.key(key(new)).seeds("10.0.0.1")).await;
            kept.agree(4).await;
            kept.rotate(1, new + 1, WAIT_LIMIT).await.expect("all members should be alive");
            assert_eq!(keys(&kept.world.nodes[3]), [key(new + 1)]);
        }
    });
}

#[test]
fn retired_key_is_not_reloaded_from_the_configuration() {
    paused(async {
        let mut kept = PersistentCluster::cluster(13, 3).await;
        kept.rotate(0, 2, WAIT_LIMIT).await.expect("all members should apply the change");
        kept.power_cut().await;
        let thief =
            kept.world.builder(9).key(key(1)).label("old").start().await.expect("the node should start");
        kept.world.network.partition(&[addr(2), addr(9)], &[0, 1].map(addr));
        kept.start(2, |builder| builder.seeds("10.0.0.10")).await;
        sleep(WAIT_LIMIT).await;
        let node = &kept.world.nodes[2];
        assert_eq!((keys(node), node.view().alive_count()), (vec![key(2)], 1));
        is_refused(node, "10.0.0.10").await;
        assert_eq!(thief.view().alive_count(), 1);
    });
}

#[test]
fn key_rotation_fails_at_a_member_that_cannot_save_its_keys() {
    paused(async {
        let kept = PersistentCluster::cluster(2, 3).await;
        let disk = &kept.disks[2].keyring;
        disk.fail(Some(io::ErrorKind::StorageFull));
        let report = kept.rotate(0, 2, secs(5)).await.expect_err("a disk is full");
        assert_eq!((report.step, report.members, report.acknowledged), ("install", 3, 2));
        let (id, why) = report.failed.iter().next().expect("the report should name a member");
        assert!(id.name() == "n002" && why.contains("no storage space"), "{report}");
        let ring = kept.world.nodes[2].keyring().expect("the node should have a keyring");
        assert_eq!(ring.install(key(3)), Err(KeyError::NotKept(io::ErrorKind::StorageFull)));
        assert_eq!(ring.list(), [key(1)]);
        disk.fail(None);
        kept.rotate(0, 2, WAIT_LIMIT).await.expect("the rotation should succeed after the disk recovers");
        for disk in &kept.disks {
            let text = disk.keyring.record().expect("the file should have been saved");
            assert_eq!(Keys::decode(&text), Ok(Keys::new(key(2))));
        }
    });
}

#[test]
fn crashed_leader_resumes_key_rotation_from_its_file() {
    paused(async {
        let mut kept = PersistentCluster::cluster(3, 4).await;
        kept.world.network.partition(&[addr(3)], &[0, 1, 2].map(addr));
        let report = kept.rotate(0, 2, secs(3)).await.expect_err("one member is unreachable");
        assert_eq!((report.step, report.failed.len()), ("install", 1), "{report}");
        kept.power_cut().await;
        assert_eq!(keys(&kept.world.nodes[0]), [key(1), key(2)]);
        kept.world.network.heal();
        kept.agree(4).await;
        assert_eq!(keys(&kept.world.nodes[3]), [key(1)]);
        kept.rotate(0, 2, WAIT_LIMIT).await.expect("the key should still be distributable");
        assert!(kept.world.nodes.iter().all(|node| keys(node) == [key(2)]));
    });
}

#[test]
fn rotation_stops_at_a_dead_member_that_its_leader_never_met() {
    paused(async {
        let mut kept = PersistentCluster::cluster(4, 4).await;
        kept.dies(3, 3).await;
        let id = kept.world.nodes[3].view().local().id.clone();
        let late =
            kept.world.builder(4).key(key(1)).label("old").start().await.expect("the node should start");
        late.join(&["10.0.0.2"]).await.expect("the join should succeed");
        assert_eq!(late.ready(Until::Members(4), WAIT_LIMIT).await, Ok(true));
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
        for node in kept.world.nodes[..3].iter().chain([&late]) {
            assert_eq!((keys(node), node.labels().1), (vec![key(1)], vec![]), "nothing should have changed");
        }

        // The dead member returns with its old key.
        kept.start(3, |builder| builder).await;
        kept.world.nodes[3].join(&["10.0.0.1"]).await.expect("the old key or label should still be accepted");
        kept.agree(4).await;
        ring.rotate_cluster(&late, key(2), WAIT_LIMIT).await.expect("all members should be alive");
        assert!(kept.world.nodes.iter().all(|node| keys(node) == [key(2)]));
    });
}

#[test]
fn force_leave_works_for_a_member_that_the_node_never_met() {
    paused(async {
        let kept = PersistentCluster::cluster(5, 4).await;
        kept.dies(3, 3).await;
        let late =
            kept.world.builder(4).key(key(1)).label("old").start().await.expect("the node should start");
        late.join(&["10.0.0.1"]).await.expect("the join should succeed");
        assert_eq!(late.ready(Until::Members(4), WAIT_LIMIT).await, Ok(true));
        assert_eq!(late.force_leave("n009").await, Err(UpdateError::Unknown));
        let ring = late.keyring().expect("the node should have a keyring");
        late.force_leave("n003").await.expect("the peers know the member");
        ring.rotate_cluster(&late, key(2), WAIT_LIMIT)
            .await
            .expect("the rotation should succeed after the forced leave");
        assert!(kept.world.all_hold(0..3, 3, MemberState::Left));
        assert!(kept.world.nodes[..3].iter().all(|node| keys(node) == [key(2)]));
    });
}

#[test]
fn rotation_stops_at_a_member_that_did_not_return_from_a_power_cut() {
    paused(async {
        let mut kept = PersistentCluster::cluster(6, 4).await;
        sleep(secs(10)).await;
        let id = kept.world.id(3);
        for i in 0..4 {
            kept.world.kill(i).await;
        }
        for i in 0..3 {
            kept.start(i, |builder| builder).await;
        }
        let leader = kept.world.nodes[0].clone();
        assert_eq!(leader.ready(Until::Members(3), WAIT_LIMIT).await, Ok(true));
        let report = kept.rotate(0, 2, secs(3)).await.expect_err("a member may return");
        assert_eq!((report.step, report.failed.keys().collect()), ("nothing", vec![&id]), "{report}");
        leader.force_leave("n003").await.expect("the node remembers the member");
        kept.rotate(0, 2, WAIT_LIMIT).await.expect("no member is expected back");
    });
}

#[test]
fn member_that_left_is_expected_back_for_minutes_unless_forced_to_leave() {
    paused(async {
        let mut kept = PersistentCluster::cluster(9, 4).await;
        let leader = kept.world.nodes[0].clone();
        let expected =
            || leader.expected_back().iter().map(|member| member.name().to_owned()).collect::<Vec<_>>();
        for is_gone in [false, true] {
            kept.world.kill(2).await;
            kept.world.nodes[3].leave(WAIT_LIMIT).await.expect("the node should be running");
            kept.world.kill(3).await;
            let away =
                |w: &World| w.all_hold(0..2, 2, MemberState::Dead) && w.all_hold(0..2, 3, MemberState::Left);
            kept.world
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
                kept.start(i, |builder| builder.seeds("10.0.0.1")).await;
            }
            kept.agree(4).await;
            assert!(expected().is_empty());
        }
    });
}

#[test]
fn member_that_got_the_new_key_before_leaving_can_rejoin() {
    paused(async {
        let mut kept = PersistentCluster::cluster(10, 3).await;
        let ring = kept.world.nodes[2].keyring().expect("the node should have a keyring");
        ring.install(key(2)).expect("the keyring should have capacity");
        kept.world.nodes[2].leave(WAIT_LIMIT).await.expect("the node should be running");
        kept.world.kill(2).await;
        kept.rotate(0, 2, WAIT_LIMIT).await.expect("the remaining members should apply the change");
        kept.start(2, |builder| builder.seeds("10.0.0.1")).await;
        kept.agree(3).await;
        assert_eq!(keys(&kept.world.nodes[2])[0], key(2));
    });
}

#[test]
fn label_is_changed_by_restarts_in_three_steps_and_stays_changed() {
    paused(async {
        let mut kept = PersistentCluster::cluster(6, 4).await;
        for (own, accepted) in [("old", vec!["new"]), ("new", vec!["old"]), ("new", vec![])] {
            for i in 0..4 {
                let accepted = accepted.iter().map(|label| (*label).to_owned());
                kept.start(i, |builder| builder.label(own).accept_labels(accepted)).await;
                kept.agree(4).await;
                // Wait for peers to gossip about the restart.
                sleep(secs(5)).await;
            }
            assert_eq!(kept.labels(), vec![labels(own, &accepted); 4]);
        }
    });
}

#[test]
fn changed_label_survives_a_power_cut_until_the_configuration_changes() {
    Log::of(async |log| {
        let mut kept = PersistentCluster::cluster(7, 4).await;
        kept.world.nodes[1]
            .relabel_cluster("new", WAIT_LIMIT)
            .await
            .expect("all members should apply the change");
        kept.power_cut().await;
        assert_eq!(kept.labels(), vec![labels("new", &[]); 4]);
        kept.agree(4).await;
        let warned = log.with("update the label in the configuration");
        assert!(warned.len() == 4 && warned[0].fields.contains("label=new configured=old"), "{warned:?}");

        // Some nodes restart with the new label configured, one of them as a step of a rolling label change.
        kept.start(0, |builder| builder.label("new")).await;
        kept.start(1, |builder| builder.accept_labels(["new".to_owned()])).await;
        kept.agree(4).await;
        assert_eq!(kept.labels()[..3], [labels("new", &[]), labels("new", &["old"]), labels("new", &[])]);
        kept.start(2, |builder| builder.label("bank")).await;
        assert_eq!(kept.labels()[2], labels("bank", &[]));
    });
}

#[test]
fn label_change_resumes_after_a_power_failure() {
    paused(async {
        let mut kept = PersistentCluster::cluster(8, 4).await;
        // The change was half done: two nodes send the new label.
        for (i, node) in kept.world.nodes.iter().enumerate() {
            let (own, other) = if i < 2 { ("new", "old") } else { ("old", "new") };
            node.set_labels(own, &[other]).expect("the value should be within the size limit");
        }
        sleep(secs(1)).await;
        let before = kept.labels();
        kept.power_cut().await;
        assert_eq!(kept.labels(), before);
        kept.agree(4).await;
        kept.world.nodes[3]
            .relabel_cluster("new", WAIT_LIMIT)
            .await
            .expect("all members should apply the change");
        assert_eq!(kept.labels(), vec![labels("new", &[]); 4]);
    });
}

mod real_time {
    use super::*;

    #[test]
    fn keyring_file_is_owner_only_and_follows_a_rotation() {
        real(async {
            let dir = Directory::new();
            let file = dir.file("keyring");
            let (a, b) = (local("a").key(key(1)).keyring_file(&file), local("b").key(key(1)));
            let (a, b) = (
                a.start().await.expect("the node should start"),
                b.start().await.expect("the node should start"),
            );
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
