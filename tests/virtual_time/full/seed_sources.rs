//! Seed sources that a node queries periodically: lists, files and commands.

use std::future::{pending, ready};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use actix_memberlist::discover::{Discover, FromFile, Seeds};
use actix_memberlist::{Cluster, Config, MemberState, Until};
use memberlist_tests::directory::Directory;
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{WAIT_LIMIT, local, patient, real, started, wait_until};
use memberlist_tests::{World, addr, ms, paused, secs, silent};
use tokio::time::{sleep, timeout};
use tracing::Level;

fn list(seeds: impl IntoIterator<Item = usize>) -> Vec<String> {
    seeds.into_iter().map(|i| addr(i).to_string()).collect()
}

/// Starts nodes that all have each other as seeds, and waits until they have met.
async fn with_sources(seed: u64, config: Config, n: usize) -> World {
    let mut world = World::new(seed, config);
    for i in 0..n {
        world.add(world.builder(i).seeds(list(0..n))).await;
    }
    meet(&world).await;
    world
}

/// Waits until every node sees all members.
async fn meet(world: &World) {
    let n = world.nodes.len();
    let whole = |world: &World| world.nodes.iter().all(|node| node.view().alive_count() == n);
    assert!(world.wait_until(secs(60), whole).await.is_some(), "{}", world.disagreements(n));
}

#[test]
fn nodes_with_a_seed_list_meet_in_any_start_order() {
    let run = |seed| {
        paused(async move {
            let mut world = World::new(seed, Config::lan());
            for i in 0..5 {
                world.add(world.builder(i).seeds(list(0..5))).await;
                sleep(secs(7)).await;
            }
            meet(&world).await;
            sleep(secs(120)).await;
            world.trace.hash()
        })
    };
    assert_eq!(run(1), run(1), "the run should be deterministic");
    assert_ne!(run(1), run(2));
}

#[test]
fn discovery_skips_members_and_stops_after_a_leave() {
    paused(async {
        let world = with_sources(7, silent(), 3).await;
        sleep(secs(5)).await;
        let (before, looks) = (world.network.stats().dials, world.nodes[0].metrics().discoveries);
        sleep(secs(600)).await;
        assert_eq!(world.network.stats().dials, before);
        let looked = world.nodes[0].metrics().discoveries - looks;
        assert!((16..=27).contains(&looked), "{looked} queries in 600 s; expected about one per 30 s");

        world.nodes[0].leave(secs(1)).await.expect("the node should be running");
        sleep(secs(1)).await;
        let looks = world.nodes[0].metrics().discoveries;
        sleep(secs(600)).await;
        assert_eq!(world.nodes[0].metrics().discoveries, looks);
    });
}

#[test]
fn discovery_with_an_interval_of_zero_runs_only_while_a_node_is_alone() {
    paused(async {
        let config = Config { discover_interval: Duration::ZERO, probe_interval: secs(1), ..silent() };
        let mut world = World::new(8, config);
        world.add(world.builder(0).seeds(list([1]))).await;
        sleep(secs(60)).await;
        let looks = || world.nodes[0].metrics().discoveries;
        assert!((7..=11).contains(&looks()), "{} queries in one minute alone", looks());
        let one = started(world.builder(1)).await;
        assert!(world.nodes[0].ready(Until::Members(2), secs(15)).await.unwrap().is_met());
        let before = looks();
        sleep(secs(600)).await;
        assert_eq!(looks(), before);
        // After its peer dies, the node is alone again.
        one.shutdown().await;
        sleep(secs(120)).await;
        assert!(looks() > before);
    });
}

#[test]
fn long_partition_heals_through_seeds() {
    paused(async {
        let world = with_sources(10, Config::lan(), 4).await;
        world.network.partition(&[addr(0), addr(1)], &[addr(2), addr(3)]);
        let apart = |world: &World| world.all_hold(0..2, 3, MemberState::Dead);
        assert!(world.wait_until(secs(120), apart).await.is_some());
        // Wait until gossip to dead members has stopped.
        sleep(secs(300)).await;
        world.network.heal();
        meet(&world).await;
    });
}

#[test]
fn oversized_seed_list_is_truncated_and_the_excess_is_counted() {
    paused(async {
        let world = World::new(11, silent());
        let node = started(world.builder(0).seeds(vec!["10.0.0.1:7946"; 1030])).await;
        sleep(ms(100)).await;
        let metrics = node.metrics();
        assert_eq!((metrics.discoveries, metrics.dropped["too_many_seeds"]), (1, 6));
        let mut many = world.builder(1);
        for _ in 0..17 {
            many = many.seeds(["a"]);
        }
        let error = many.start().await.expect_err("too many").to_string();
        assert!(error.contains("17 sources") && error.contains("at most 16"), "{error}");
    });
}

/// Returns the lines that a node with these seeds logs in two minutes about being its own seed.
fn own_seed_lines(seeds: &'static [usize]) -> Vec<(Level, String)> {
    Log::of(async |log| {
        let mut world = World::new(12, Config::lan());
        world.add(world.builder(0).seeds(list(seeds.iter().copied()))).await;
        world.add(world.builder(1)).await;
        sleep(secs(120)).await;
        let lines = log.lines().into_iter().map(|line| (line.level, line.text + &line.fields));
        lines
            .filter(|(level, _)| *level <= Level::INFO)
            .filter(|(_, text)| text.contains("this node itself") || text.contains("point to this node"))
            .collect()
    })
}

#[test]
fn node_that_is_its_own_seed_says_so_once_if_no_other_seed_works() {
    let [(Level::INFO, only)] = &own_seed_lines(&[0, 0])[..] else { panic!("expected exactly one line") };
    assert!(only.contains("all seeds point to") && only.contains("addr=10.0.0.1:7946"), "{only}");
    assert_eq!(own_seed_lines(&[0, 1, 9]), []);
    let [(Level::INFO, beside)] = &own_seed_lines(&[8, 0, 9])[..] else {
        panic!("expected exactly one line")
    };
    assert!(beside.contains("10.0.0.1:7946: the seed is this node itself; 10.0.0.9:7946"), "{beside}");
}

#[test]
fn isolated_node_warns_once_with_its_retry_intervals() {
    Log::of(async |log| {
        let world = with_sources(13, Config::lan(), 3).await;
        assert_eq!(log.with("alone: ").len(), 0);
        world.nodes[1].leave(secs(5)).await.expect("the node should be running");
        world.kill(1).await;
        world.kill(2).await;
        sleep(secs(300)).await;
        let said = log.with("alone: all peers have left (1) or are dead (1)");
        let [line] = &said[..] else { panic!("{said:?}") };
        let looking = "retrying dead members every 5s and seeds every 10s";
        assert!(line.level == Level::WARN && line.text.ends_with(looking), "{line:?}");
        assert!(line.fields.contains("node=n000 dead=1 left=1"), "{line:?}");
    });
}

/// A source that panics, hangs or blocks. It reports when each query ends and when it is dropped.
struct FaultySource {
    asked: Arc<AtomicUsize>,
    does: Behaviour,
    ended: mpsc::Sender<&'static str>,
}

enum Behaviour {
    Panic,
    Hang,
    /// Blocks until a message arrives.
    Block(mpsc::Receiver<()>),
}

struct Ends(mpsc::Sender<&'static str>, &'static str);

impl Drop for Ends {
    fn drop(&mut self) {
        let _ = self.0.send(self.1);
    }
}

impl Drop for FaultySource {
    fn drop(&mut self) {
        let _ = self.ended.send("source");
    }
}

impl Discover for FaultySource {
    fn seeds(&mut self) -> Seeds<'_> {
        self.asked.fetch_add(1, SeqCst);
        let ends = Ends(self.ended.clone(), "answer");
        match &self.does {
            Behaviour::Panic => Box::pin(async move {
                let _ends = ends;
                panic!("a source of the test's own")
            }),
            Behaviour::Hang => Box::pin(async move {
                let _ends = ends;
                pending().await
            }),
            Behaviour::Block(until) => {
                let _ = until.recv();
                Box::pin(ready(Ok(Vec::new())))
            }
        }
    }
}

mod real_time {
    use super::*;

    #[test]
    fn sources_that_panic_hang_or_block_disturb_neither_the_node_nor_each_other() {
        real(async {
            let a = started(local("a")).await;
            let asked: [Arc<AtomicUsize>; 3] = Default::default();
            let (ended, ends) = mpsc::channel();
            let (release, block) = mpsc::channel();
            // Each query times out after 500 ms and is retried.
            let config = Config { join_timeout: ms(500), discover_interval: ms(100), ..patient() };
            let mut builder = local("b").config(config);
            for (does, asked) in
                [Behaviour::Panic, Behaviour::Hang, Behaviour::Block(block)].into_iter().zip(&asked)
            {
                builder = builder.seeds(FaultySource { asked: asked.clone(), does, ended: ended.clone() });
            }
            drop(ended);
            let b = started(builder.seeds(list_of(&a))).await;
            // The blocked thread does not prevent the node from joining, being joined or running.
            assert!(b.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
            let c = started(local("c")).await;
            c.join(&[&b.view().local().addr.to_string()]).await.expect("node b should respond");
            let times = || asked.each_ref().map(|asked| asked.load(SeqCst));
            wait_until("they are asked again", || times()[0] >= 3 && times()[1] >= 3).await;
            assert_eq!(times()[2], 1, "a blocked source should not be queried again");
            assert!(b.metrics().discoveries_failed >= 4);
            assert_eq!(b.metrics().restarts.values().sum::<u64>(), 0);
            let why = b.why("a").map(|why| format!("{why:?}"));
            assert_eq!((b.view().alive_count(), why), (3, None));

            // Two sources are dropped with the node. The blocked source does not prevent shutdown.
            timeout(WAIT_LIMIT, b.shutdown()).await.expect("shutdown should not wait for a blocked thread");
            let mut sources = 0;
            while sources < 2 {
                if ends.recv_timeout(WAIT_LIMIT).expect("an end") == "source" {
                    sources += 1;
                }
            }
            release.send(()).expect("the receiver should be alive");
            while sources < 3 {
                if ends.recv_timeout(WAIT_LIMIT).expect("the last end") == "source" {
                    sources += 1;
                }
            }
            // No query is still running, because all senders of the channel are dropped.
            while ends.recv_timeout(WAIT_LIMIT).is_ok() {}
            assert_eq!(ends.recv_timeout(WAIT_LIMIT), Err(mpsc::RecvTimeoutError::Disconnected));
        });
    }

    fn list_of(node: &Cluster) -> Vec<String> {
        vec![node.view().local().addr.to_string()]
    }

    #[test]
    fn seed_file_is_reread_and_may_be_missing_at_first() {
        real(async {
            let dir = Directory::new();
            let path = dir.file("seeds");
            let a = started(local("a")).await;
            let b = started(local("b").seeds(FromFile::new(&path))).await;
            wait_until("it has looked twice in vain", || b.metrics().discoveries_failed >= 2).await;
            let text = format!("# the others\n\n{} # a\n", list_of(&a)[0]);
            // Rename the file into place, so that readers see no partial write.
            std::fs::write(path.with_extension("new"), text).expect("the write should succeed");
            std::fs::rename(path.with_extension("new"), &path).expect("the same directory");
            assert!(b.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());

            let missing = FromFile::new(dir.file("none")).seeds().await.expect_err("the file does not exist");
            assert!(missing.to_string().contains("none: "), "{missing}");
            let folder = FromFile::new(dir.path()).seeds().await.expect_err("no file");
            assert!(folder.to_string().contains("not a regular file"), "{folder}");
            std::fs::write(&path, vec![b'#'; (1 << 20) + 1]).expect("the write should succeed");
            let large = FromFile::new(&path).seeds().await.expect_err("too large");
            assert!(large.to_string().contains("too large (max 1048576 bytes)"), "{large}");
        });
    }

    #[cfg(unix)]
    mod commands {
        use std::io;
        use std::path::PathBuf;

        use actix_memberlist::discover::FromCommand;
        use nix::sys::signal::kill;
        use nix::unistd::Pid;

        use super::*;

        fn sh(script: &str) -> FromCommand {
            FromCommand::new("sh").arg("-c").arg(script)
        }

        /// Returns the process ID that a command wrote to `path`.
        async fn pid_in(path: &PathBuf) -> Pid {
            let read = || std::fs::read_to_string(path).unwrap_or_default().trim().parse().ok();
            wait_until("the command runs", || read().is_some()).await;
            Pid::from_raw(read().expect("a number"))
        }

        fn lives(pid: Pid) -> bool {
            kill(pid, None).is_ok()
        }

        #[test]
        fn command_output_provides_seeds() {
            real(async {
                let a = started(local("a")).await;
                let script = format!("echo '# ours'; echo {}", list_of(&a)[0]);
                let b = started(local("b").seeds(sh(&script))).await;
                assert!(b.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
            });
        }

        #[test]
        fn command_failure_or_oversized_output_is_an_error() {
            real(async {
                let failed = sh("echo x; echo no luck >&2; exit 3")
                    .seeds()
                    .await
                    .expect_err("the command should fail");
                let text = failed.to_string();
                assert!(text.starts_with("sh: ") && text.contains('3') && text.contains("no luck"), "{text}");
                let long = sh("while :; do echo 10.0.0.1:7946; done")
                    .seeds()
                    .await
                    .expect_err("the output is endless");
                assert!(long.to_string().contains("too large (max 524288 bytes)"), "{long}");
                let loud =
                    sh("while :; do echo no >&2; done").within(ms(300)).seeds().await.expect_err("too long");
                assert_eq!(loud.kind(), io::ErrorKind::TimedOut);
                let none =
                    FromCommand::new("no such program").seeds().await.expect_err("the item does not exist");
                assert_eq!(none.kind(), io::ErrorKind::NotFound);
            });
        }

        #[test]
        fn hanging_command_is_killed_on_timeout_and_on_shutdown() {
            real(async {
                let dir = Directory::new();
                let (one, other) = (dir.file("one"), dir.file("other"));
                let hang = |path: &PathBuf| sh(&format!("echo $$ > {}; exec sleep 1000", path.display()));
                let late = hang(&one).within(ms(500)).seeds().await.expect_err("the command should time out");
                assert!(late.to_string().contains("timed out after 500ms"), "{late}");
                assert!(!lives(pid_in(&one).await));

                let config = Config { join_timeout: secs(600), ..patient() };
                let node = started(local("b").config(config).seeds(hang(&other).within(secs(600)))).await;
                let pid = pid_in(&other).await;
                assert!(lives(pid));
                node.shutdown().await;
                wait_until("it is killed", || !lives(pid)).await;
            });
        }
    }
}
