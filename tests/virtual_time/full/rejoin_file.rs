//! The rejoin file: its contents, when it is written, and tolerance of file and disk failures.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, io};

use actix_memberlist::discover::JoinState;
use actix_memberlist::store::{FileStore, MemoryStore, Store};
use actix_memberlist::{Cluster, Config, MemberState, Until};
use memberlist_protocol::snapshot::Snapshot;
use memberlist_tests::directory::Directory;
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{WAIT_LIMIT, local, patient, real, started, wait_until};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

/// The name of a rejoin file.
const FILE: &str = "n000.rejoin";

/// Returns the sorted names of the files in a directory.
fn file_names(dir: &Directory) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir.path()).expect("a directory") {
        let name = entry.expect("an entry").file_name();
        names.push(name.to_string_lossy().into_owned());
    }
    names.sort();
    names
}

/// Decodes the rejoin file in `store`.
fn saved_snapshot(store: &MemoryStore) -> Snapshot {
    let record = store.record().expect("the file should have been saved");
    Snapshot::decode(&record).expect("the record should decode")
}

/// Starts two joined nodes. The first node has an in-memory rejoin file.
async fn pair() -> (World, MemoryStore) {
    let store = MemoryStore::new();
    let world = pair_with(Config::lan(), &store).await;
    (world, store)
}

/// Starts two joined nodes. The first node has its rejoin file in `store`.
async fn pair_with(config: Config, store: &MemoryStore) -> World {
    let mut world = World::new(1, config);
    world.add(world.builder(0).memory_store(store)).await;
    world.add(world.builder(1)).await;
    world.meet().await;
    world
}

fn rejoin_failures(node: &Cluster) -> u64 {
    node.metrics().rejoin_failures
}

#[test]
fn rejoin_file_is_written_once_an_interval_at_most_and_only_on_change() {
    paused(async {
        let (world, store) = pair().await;
        sleep(secs(30)).await;
        let saves = store.saves();
        assert!((2..=3).contains(&saves), "{saves} saves; expected one at startup and one after the join");
        assert_eq!(saved_snapshot(&store).peers.iter().map(|p| p.addr).collect::<Vec<_>>(), [addr(1)]);
        sleep(secs(1800)).await;
        assert_eq!(store.saves(), saves, "an unchanged state should not be saved");
        for i in 0..100 {
            world.nodes[0].set_meta(format!("{i}").into()).await.expect("the node should be running");
            sleep(ms(200)).await;
        }
        sleep(secs(10)).await;
        assert!((4..=6).contains(&(store.saves() - saves)), "{} in 20 s", store.saves() - saves);
        let last = world.nodes[0].view().local().incarnation;
        assert_eq!(saved_snapshot(&store).incarnation, last, "the last state wins");
        let saves = store.saves();
        sleep(secs(3700)).await;
        assert_eq!(store.saves(), saves + 1, "the timestamp should be refreshed after an hour");
        assert_eq!(world.nodes[0].metrics().rejoin_saves, store.saves());
    });
}

#[test]
fn rejoin_file_with_a_zero_interval_is_written_only_at_shutdown() {
    paused(async {
        let config = Config { rejoin_interval: Duration::ZERO, ..Config::lan() };
        let store = MemoryStore::new();
        let world = pair_with(config, &store).await;
        sleep(secs(60)).await;
        assert_eq!(store.saves(), 0);
        world.kill(0).await;
        assert_eq!((store.saves(), saved_snapshot(&store).peers.len()), (1, 1));
    });
}

/// Waits until the node `observer` declares the node `member` dead.
async fn wait_until_dead(world: &World, member: usize, observer: usize) {
    let is_dead = |world: &World| world.state(observer, member) == Some(MemberState::Dead);
    world.wait_until(WAIT_LIMIT, is_dead).await.expect("the member should be dead");
}

#[test]
fn last_member_is_ready_after_a_crash_even_if_another_cluster_refuses_it_later() {
    paused(async {
        let (mut world, store) = pair().await;
        sleep(secs(10)).await;
        world.kill(1).await;
        wait_until_dead(&world, 1, 0).await;
        assert!(world.nodes[0].join_state().is_ready());
        world.kill(0).await;
        world.nodes[0] = started(world.builder(0).memory_store(&store)).await;
        assert!(
            !world.nodes[0].join_state().is_ready(),
            "the node should be ready while its peer is unreachable"
        );
        let ready = |w: &World| w.nodes[0].join_state().is_ready();
        assert!(world.wait_until(secs(20), ready).await.is_some(), "{}", world.nodes[0].join_state());

        // The node keeps looking for members, and finds a cluster that refuses it.
        world.nodes[1] = started(world.builder(1).label("new")).await;
        sleep(secs(30)).await;
        let state = world.nodes[0].join_state();
        assert!(state.is_ready() && state.to_string().contains("another label"), "{state}");
    });
}

#[test]
fn force_leave_stops_reconnects_to_a_member_from_the_rejoin_file() {
    paused(async {
        let (mut world, store) = pair().await;
        world.add(world.builder(2).seeds(seed(0))).await;
        sleep(secs(30)).await;
        let names = |store: &MemoryStore| -> Vec<_> {
            saved_snapshot(store).peers.iter().map(|peer| peer.name.to_string()).collect()
        };
        assert_eq!(names(&store).len(), 2);
        world.kill(2).await;
        wait_until_dead(&world, 2, 1).await;
        world.kill(0).await;
        // Without its peer file, as after an upgrade, the node has only the rejoin file.
        let rejoin_file_only = |old: &MemoryStore| {
            let store = MemoryStore::new();
            store.put(old.record());
            store
        };
        let store = rejoin_file_only(&store);
        world.nodes[0] = started(world.builder(0).memory_store(&store)).await;
        assert!(world.nodes[0].ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
        assert!(world.nodes[0].view().get("n002").is_none(), "the node should not know the member");

        // The peer knows the member, and learns that it has left.
        assert!(world.nodes[0].force_leave("n009").await.is_err(), "an unknown name should be an error");
        world.nodes[0].force_leave("n002").await.expect("the member should be in the rejoin file");
        let left = |w: &World| w.state(1, 2) == Some(MemberState::Left);
        world.wait_until(secs(10), left).await.expect("the peer should receive the update");
        assert_eq!(names(&store), ["n001"]);

        // No peer remains that could know the member.
        world.kill(1).await;
        wait_until_dead(&world, 1, 0).await;
        world.kill(0).await;
        let store = rejoin_file_only(&store);
        world.nodes[0] = started(world.builder(0).memory_store(&store)).await;
        sleep(secs(5)).await;
        world.nodes[0].force_leave("n001").await.expect("the member should be in the rejoin file");
        sleep(secs(15)).await;
        assert!(names(&store).is_empty());
        let alone = JoinState::Alone { failed: Vec::new(), was_joined: true };
        assert_eq!(world.nodes[0].join_state(), alone);
    });
}

#[test]
fn node_that_left_restarts_with_a_higher_incarnation_and_does_not_rejoin() {
    paused(async {
        let (world, store) = pair().await;
        sleep(secs(10)).await;
        world.nodes[0].leave(secs(5)).await.expect("the node should be running");
        let before = world.nodes[0].view().local().clone();
        world.kill(0).await;
        assert!(saved_snapshot(&store).left && saved_snapshot(&store).peers.is_empty());

        let node = started(world.builder(0).memory_store(&store)).await;
        let after = node.view().local().clone();
        assert_eq!(after.incarnation, before.incarnation + 1);
        assert_ne!(after.id, before.id);
        sleep(secs(20)).await;
        assert_eq!(node.metrics().discoveries, 0);
        node.join(&[&addr(1).to_string()]).await.expect("an explicit join should succeed");
        sleep(secs(10)).await;
        assert!(!saved_snapshot(&store).left);
        assert_eq!(saved_snapshot(&store).peers.len(), 1);
    });
}

#[test]
fn corrupt_rejoin_file_is_logged_ignored_and_overwritten() {
    Log::of(async |log| {
        let (world, store) = pair().await;
        world.kill(0).await;
        let good = store.record().expect("the file should have been saved");
        let torn = (0..good.len()).map(|n| good[..n].to_vec());
        // Skip the header that identifies a rejoin file.
        let flipped = (25 * 8..good.len() * 8).step_by(7).map(|bit| {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        for bad in torn.chain(flipped) {
            log.clear();
            store.put(Some(bad));
            let node = started(world.builder(0).memory_store(&store)).await;
            assert_eq!(node.view().local().incarnation, 1);
            assert_eq!(rejoin_failures(&node), 1);
            let warnings = log.with("rejoin file is invalid");
            assert_eq!(warnings.len(), 1);
            assert!(warnings[0].fields.contains("file=memory"), "{}", warnings[0].fields);
            node.shutdown().await;
            assert_eq!(saved_snapshot(&store).incarnation, 1);
        }
    });
}

#[test]
fn foreign_rejoin_file_is_not_modified() {
    Log::of(async |log| {
        let (world, store) = (World::new(1, Config::lan()), MemoryStore::new());
        let mine = started(world.builder(0).label("shop").memory_store(&store)).await;
        mine.shutdown().await;
        let record = store.record().expect("the file should have been saved");
        let text = b"root:x:0:0:root:/root:/bin/sh\n".to_vec();
        let strange = [
            (world.builder(0).label("bank"), record.clone(), "has the cluster label"),
            (world.builder(1).label("shop"), record.clone(), "belongs to node"),
            (world.builder(0).label("shop"), text, "not a rejoin file"),
            (world.builder(0).label("shop"), vec![0; 1 << 20], "not a rejoin file"),
        ];
        for (builder, content, words) in strange {
            log.clear();
            store.put(Some(content.clone()));
            let saves = store.saves();
            let node = started(builder.memory_store(&store)).await;
            assert_eq!(node.view().local().incarnation, 1);
            sleep(secs(60)).await;
            assert_eq!(node.metrics().rejoin_failing, 1);
            node.shutdown().await;
            assert_eq!((store.record(), store.saves()), (Some(content), saves));
            let warnings = log.with("belongs to another node");
            assert!(warnings.len() == 1 && warnings[0].fields.contains(words), "{warnings:?}");
        }
        store.put(Some(record));
        let node = started(world.builder(0).label("shop").memory_store(&store)).await;
        assert_eq!((node.view().local().incarnation, rejoin_failures(&node)), (2, 0));
    });
}

#[test]
fn rejoin_file_of_a_former_label_is_replaced_once_the_node_has_joined() {
    Log::of(async |log| {
        let (world, store) = (World::new(1, Config::lan()), MemoryStore::new());
        let other = started(world.builder(1).label("shop")).await;
        let wrong = started(world.builder(0).label("shpo").memory_store(&store)).await;
        sleep(secs(10)).await;
        wrong.shutdown().await;
        let right = started(world.builder(0).label("shop").memory_store(&store)).await;
        assert_eq!(log.with("until this node has joined peers under its configured label").len(), 1);
        sleep(secs(60)).await;
        assert_eq!(
            saved_snapshot(&store).label,
            "shpo",
            "the file may belong to another node and must be kept"
        );
        right.join(&[&addr(1).to_string()]).await.expect("the join should succeed");
        sleep(secs(10)).await;
        assert_eq!((saved_snapshot(&store).label.as_str(), saved_snapshot(&store).peers.len()), ("shop", 1));
        other.shutdown().await;
    });
}

#[test]
fn stale_rejoin_file_provides_the_incarnation_but_no_members() {
    Log::of(async |log| {
        let (world, store) = pair().await;
        world.kill(0).await;
        world.kill(1).await;
        for (hours, stale) in [(71, 0), (73, 1)] {
            let before = saved_snapshot(&store).incarnation;
            log.clear();
            store.age(secs(hours * 3600));
            let node = started(world.builder(0).memory_store(&store)).await;
            assert_eq!(node.view().local().incarnation, before + 1);
            sleep(secs(20)).await;
            assert_eq!(node.metrics().discoveries == 0, stale == 1, "after {hours} h");
            assert_eq!(log.with("rejoin file is too old").len(), stale);
            assert_eq!(rejoin_failures(&node), stale as u64);
            node.shutdown().await;
            assert_eq!(
                saved_snapshot(&store).peers.len(),
                1 - stale,
                "stale members should not be saved again"
            );
        }
    });
}

#[test]
fn full_disk_is_reported_periodically_and_writes_resume() {
    Log::of(async |log| {
        let (world, store) = pair().await;
        store.fail(Some(io::ErrorKind::StorageFull));
        world.nodes[0].set_meta("new".into()).await.expect("the node should be running");
        sleep(secs(600)).await;
        let node = &world.nodes[0];
        let failed = rejoin_failures(node);
        assert!((9..20).contains(&failed), "{failed} attempts in ten minutes");
        assert_eq!(node.metrics().rejoin_failing, 1);
        let told = log.with("cannot write the rejoin file");
        let more = log.with("failed writes of the rejoin file");
        assert!((5..13).contains(&(told.len() + more.len())), "{told:#?} {more:#?}");
        assert!(told[0].fields.contains("file=memory"), "{}", told[0].fields);
        store.fail(None);
        sleep(secs(61)).await;
        assert_eq!(saved_snapshot(&store).incarnation, node.view().local().incarnation);
        assert_eq!(node.metrics().rejoin_failing, 0);
        assert_eq!(world.state(1, 0), Some(MemberState::Alive));
    });
}

#[test]
fn unreadable_rejoin_file_logs_a_warning_and_the_node_starts() {
    Log::of(async |log| {
        let (world, store) = (World::new(1, Config::lan()), MemoryStore::new());
        store.fail(Some(io::ErrorKind::PermissionDenied));
        let node = started(world.builder(0).memory_store(&store)).await;
        assert_eq!(log.with("cannot read the rejoin file").len(), 1);
        assert!(rejoin_failures(&node) >= 1);
        store.fail(None);
        sleep(secs(20)).await;
        assert_eq!(saved_snapshot(&store).incarnation, node.view().local().incarnation);
    });
}

#[test]
fn slow_disk_only_delays_startup_by_a_second() {
    Log::of(async |log| {
        let store = MemoryStore::new();
        store.slow(secs(60));
        let start = Instant::now();
        let world = pair_with(Config::lan(), &store).await;
        assert!(start.elapsed() < secs(3), "{:?}", start.elapsed());
        assert_eq!(log.with("timed out after 1s").len(), 1);
        for _ in 0..100 {
            let rtt = world.nodes[1].ping("n000", addr(0)).await.expect("the node should respond");
            assert!(rtt < ms(20), "{rtt:?}");
            sleep(secs(1)).await;
        }
        assert!(!log.with("write is stalled").is_empty());
        let start = Instant::now();
        world.kill(0).await;
        assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
        assert_eq!(world.nodes[1].metrics().suspect_messages, 0);
    });
}

/// A store that blocks in `save`, and optionally in `load`, until it is released.
struct BlockingStore {
    blocks_load: bool,
    /// Signals the start of a load.
    load_started: mpsc::Sender<()>,
    /// A test releases the store by dropping the sender.
    released: mpsc::Receiver<()>,
    /// The number of completed saves.
    saved: Arc<AtomicU64>,
}

impl Store for BlockingStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        let _ = self.load_started.send(());
        if self.blocks_load {
            let _ = self.released.recv();
        }
        Ok(None)
    }

    fn save(&mut self, _: &[u8]) -> io::Result<()> {
        let _ = self.released.recv();
        self.saved.fetch_add(1, SeqCst);
        Ok(())
    }

    fn place(&self) -> String {
        "a place that hangs".into()
    }
}

#[cfg(target_os = "linux")]
#[test]
fn rejoin_file_is_written_in_a_write_only_directory() {
    use nix::unistd::{Uid, chown, geteuid, setfsuid};
    use std::os::unix::fs::PermissionsExt;

    let dir = Directory::new();
    // Root may read every directory, so this thread becomes another user.
    let nobody = Uid::from_raw(65_534);
    if geteuid().is_root() {
        chown(dir.path(), Some(nobody), None).expect("root should be able to chown");
    }
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o300))
        .expect("the test should own the resource");
    let before = geteuid();
    if before.is_root() {
        setfsuid(nobody);
    }
    let (saved, readable) =
        (FileStore::new(dir.file(FILE)).save(b"record"), fs::read_dir(dir.path()).is_ok());
    if before.is_root() {
        setfsuid(before);
    }
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700))
        .expect("the test should own the resource");
    assert!(!readable);
    assert!(saved.is_ok(), "{saved:?}");
    assert_eq!(fs::read(dir.file(FILE)).expect("the file should exist"), b"record");
}

/// A store that panics at each call.
struct PanickingStore {
    save_calls: Arc<AtomicU64>,
}

impl Store for PanickingStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        panic!("a bug in load")
    }

    fn save(&mut self, _: &[u8]) -> io::Result<()> {
        self.save_calls.fetch_add(1, SeqCst);
        panic!("a bug in save")
    }

    fn place(&self) -> String {
        "a faulty place".into()
    }
}

#[test]
fn rejoin_file_is_replaced_atomically_without_following_symlinks() {
    let dir = Directory::new();
    let mut store = FileStore::new(dir.file(FILE));
    assert_eq!(store.load().expect("the item does not exist"), None);
    store.save(b"first").expect("a file");
    // A crash may leave a partial temporary file.
    dir.write("n000.rejoin.new", "half of the sec");
    assert_eq!(store.load().expect("the file should exist").as_deref(), Some(&b"first"[..]));
    store.save(b"second").expect("a file");
    assert_eq!(store.load().expect("the file should exist").as_deref(), Some(&b"second"[..]));
    #[cfg(unix)]
    {
        let victim = dir.write("victim", "precious");
        std::os::unix::fs::symlink(&victim, dir.file("n000.rejoin.new")).expect("a link");
        store.save(b"third").expect("a file");
        assert_eq!(fs::read(&victim).expect("a file"), b"precious");
        assert!(FileStore::new("/dev/null").load().is_err(), "no regular file");
    }
    dir.write(FILE, vec![b'x'; 10 << 20]);
    assert!(store.load().expect("the file should exist").is_some_and(|record| record.len() < 1 << 20));
}

#[cfg(unix)]
#[test]
fn file_store_refuses_to_replace_a_special_file() {
    use std::os::unix::fs::FileTypeExt;
    use std::os::unix::net::UnixListener;
    let dir = Directory::new();
    let _socket = UnixListener::bind(dir.file(FILE)).expect("a socket is made");
    let mut store = FileStore::new(dir.file(FILE));
    assert!(store.load().is_err());
    assert_eq!(store.save(b"a record").expect_err("the save should fail").to_string(), "not a regular file");
    assert!(std::fs::metadata(dir.file(FILE)).expect("the file should exist").file_type().is_socket());
}

mod real_time {
    use super::*;

    #[test]
    fn node_rejoins_by_its_file_as_a_new_instance_of_higher_incarnation() {
        real(async {
            let dir = Directory::new();
            let other = started(local("n001")).await;
            let seed = other.view().local().addr.to_string();
            let config = Config { rejoin_interval: ms(100), ..patient() };
            let node = local("n000").config(config).rejoin_file(dir.file(FILE)).seeds([seed]).rng_seed(7);
            let node = started(node).await;
            assert!(node.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
            node.set_meta("new".into()).await.expect("the node should be running");
            let before = node.view().local().clone();
            // A slow write may outlast the node's shutdown timeout.
            wait_until("it is written", || {
                let record = fs::read(dir.file(FILE)).ok().and_then(|bytes| Snapshot::decode(&bytes).ok());
                record
                    .is_some_and(|record| record.incarnation == before.incarnation && record.peers.len() == 1)
            })
            .await;
            node.shutdown().await;
            let is_written = || file_names(&dir) == [FILE, &format!("{FILE}.peers")];
            wait_until("nothing is being written any more", is_written).await;
            #[cfg(unix)]
            {
                use std::os::unix::fs::PermissionsExt;
                let mode = fs::metadata(dir.file(FILE)).expect("a file").permissions().mode();
                assert_eq!(mode & 0o777, 0o600);
            }

            // The instance ID differs even with the same random seed.
            let node = started(local("n000").rejoin_file(dir.file(FILE)).rng_seed(7)).await;
            let after = node.view().local().clone();
            assert!(after.incarnation > before.incarnation);
            assert_ne!(after.id, before.id);
            assert!(node.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
            wait_until("the other one sees it", || {
                other.view().get("n000").is_some_and(|m| m.id == after.id && m.state == MemberState::Alive)
            })
            .await;
            node.shutdown().await;
            other.shutdown().await;
        });
    }

    #[test]
    fn blocked_store_does_not_block_startup_responses_or_shutdown() {
        for blocks_load in [true, false] {
            real(async {
                let (release, released) = mpsc::channel();
                let saved = Arc::new(AtomicU64::new(0));
                let start = std::time::Instant::now();
                let (load_started, _) = mpsc::channel();
                let store = BlockingStore { blocks_load, load_started, released, saved: saved.clone() };
                let node = started(local("n000").store(store)).await;
                let other = started(local("n001").seeds([node.view().local().addr.to_string()])).await;
                assert!(other.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
                other.ping("n000", node.view().local().addr).await.expect("the node should respond");
                node.shutdown().await;
                other.shutdown().await;
                assert!(start.elapsed() < WAIT_LIMIT);
                assert_eq!(saved.load(SeqCst), 0);
                drop(release);
                // The pending write completes when the disk recovers, and stores the latest state.
                wait_until("the writes that waited", || saved.load(SeqCst) >= 1).await;
            });
        }
    }

    #[test]
    fn late_write_of_the_rejoin_file_is_never_reported_as_lost() {
        Log::of(async |log| {
            let (release, released) = mpsc::channel();
            let saved = Arc::new(AtomicU64::new(0));
            let world = World::new(1, Config::lan());
            // The node has started without its old record. The load is still running, so the first write waits.
            let (load_started, started_loads) = mpsc::channel();
            let store = BlockingStore { blocks_load: true, load_started, released, saved: saved.clone() };
            let node = started(world.builder(0).store(store)).await;
            started_loads.recv().expect("the thread runs");
            sleep(secs(20)).await;
            assert_eq!(log.with("write is stalled").len(), 1);
            node.shutdown().await;
            drop(release);
            let start = std::time::Instant::now();
            while saved.load(SeqCst) == 0 && start.elapsed() < WAIT_LIMIT {
                std::thread::yield_now();
            }
            assert_eq!(saved.load(SeqCst), 1, "the write should complete when the disk recovers");
            assert!(log.with("cannot write").is_empty(), "{:#?}", log.lines());
            assert_eq!(log.with("shutting down while the rejoin file is still being written").len(), 1);
        });
    }

    #[test]
    fn panicking_store_is_retried_and_does_not_harm_the_node() {
        real(async {
            let calls = Arc::new(AtomicU64::new(0));
            let config = Config { rejoin_interval: ms(100), ..patient() };
            let store = PanickingStore { save_calls: calls.clone() };
            let node = started(local("n000").config(config).store(store)).await;
            wait_until("a second save", || calls.load(SeqCst) >= 2).await;
            wait_until("it is counted", || rejoin_failures(&node) >= 3).await;
            assert!(node.metrics().restarts.values().all(|n| *n == 0));
            node.shutdown().await;
        });
    }

    /// Starts a node with an unusable rejoin file, and asserts that the node runs and counts the failures.
    async fn assert_node_runs(file: &Path, bind_addr: SocketAddr) {
        let config = Config { rejoin_interval: ms(100), ..patient() };
        let builder = local("n000").config(config).bind_addr(bind_addr).rejoin_file(file);
        let node = started(builder).await;

        wait_until("it is counted", || rejoin_failures(&node) >= 2).await;
        assert_eq!(node.view().local().incarnation, 1);
        node.shutdown().await;
    }

    #[test]
    fn node_runs_with_an_unusable_rejoin_file_path() {
        real(async {
            let dir = Directory::new();
            dir.write("file", "");
            fs::create_dir(dir.file("dir")).expect("a directory");

            let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
            for path in ["file/rejoin", "missing/rejoin", "dir"] {
                assert_node_runs(&dir.file(path), any_port).await;
            }
            assert_eq!(file_names(&dir), ["dir", "file"], "no temporary file should remain");
        });
    }
}
