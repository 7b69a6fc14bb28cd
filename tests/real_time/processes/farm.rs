//! The example `farm` as three processes.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use memberlist_tests::http::http;
use memberlist_tests::loopback::WAIT_LIMIT;
use memberlist_tests::process::{Process, logged_addrs};
use memberlist_tests::programs;
use nix::sys::signal::Signal;

const PLATFORMS: [&str; 2] = ["linux", "arm"];

/// The length of the builds in a deploy. They outlast the drain delay, but fit into the shutdown on a busy machine.
const DEPLOY_STEPS: u32 = 50;

struct Replica {
    process: Process,
    addr: String,
    http_addr: String,
}

struct Farm {
    replicas: Vec<Replica>,
    /// The output of the workers, with the number of each replica.
    steps: Receiver<(usize, String)>,
    step_sender: Sender<(usize, String)>,
    last_id: u64,
}

impl Farm {
    fn start() -> Self {
        let (step_sender, steps) = mpsc::channel();
        let mut farm = Self { replicas: Vec::new(), steps, step_sender, last_id: 0 };
        for _ in 0..3 {
            farm.add_replica();
        }
        farm
    }

    fn add_replica(&mut self) {
        let number = self.replicas.len();
        let mut command = Command::new(programs::example("farm"));
        command
            .env("MEMBERLIST_NAME", format!("farm-{number}"))
            .env("MEMBERLIST_BIND", "127.0.0.1:0")
            .envs(self.replicas.last().map(|seed| ("MEMBERLIST_JOIN", &seed.addr)))
            .env("MEMBERLIST_DRAIN_DELAY", "0.5s")
            .env("HTTP_ADDR", "127.0.0.1:0")
            .env("NO_COLOR", "1")
            .env_remove("RUST_LOG")
            .stderr(Stdio::piped());
        let steps = self.step_sender.clone();
        let mut process = Process::reading(&mut command, move |line| steps.send((number, line)).is_ok());

        let logged_addr = logged_addrs(&mut process);
        self.replicas.push(Replica {
            process,
            addr: logged_addr("the node has started"),
            http_addr: logged_addr("serving HTTP"),
        });
    }

    /// Submits a build, and returns the lines of the response.
    fn submit(&mut self, replica: usize, platform: &str, steps: u32) -> impl Iterator<Item = String> + use<> {
        self.last_id += 1;
        let id = self.last_id;
        let mut client = TcpStream::connect(&self.replicas[replica].http_addr).unwrap();
        client.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
        let path = format!("/build?id={id}&platform={platform}&steps={steps}&size=200000");
        write!(
            client,
            "POST {path} HTTP/1.1\r\nhost: farm\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
        )
        .unwrap();

        // Only the lines of the body end without a carriage return.
        let lines = BufReader::new(client).split(b'\n').map(|line| String::from_utf8(line.unwrap()).unwrap());
        lines.filter(|line| !line.ends_with('\r'))
    }

    /// Submits a build, and waits until a worker has begun it. Also returns that worker's replica.
    fn build(
        &mut self,
        replica: usize,
        platform: &str,
        steps: u32,
    ) -> (impl Iterator<Item = String> + use<>, usize) {
        let lines = self.submit(replica, platform, steps);
        loop {
            let (worker, step) = self.steps.recv_timeout(WAIT_LIMIT).unwrap();
            if step == format!("build {}: step 0", self.last_id) {
                return (lines, worker);
            }
        }
    }

    /// Like [`build`](Self::build), but abandons builds until one runs on another replica.
    fn remote_build(
        &mut self,
        replica: usize,
        platform: &str,
        steps: u32,
    ) -> (impl Iterator<Item = String> + use<>, usize) {
        (0..100).map(|_| self.build(replica, platform, steps)).find(|(_, worker)| *worker != replica).unwrap()
    }

    fn wait_until_idle(&self) {
        let start = Instant::now();
        let mut last_step = Duration::ZERO;
        while self.steps.recv_timeout(Duration::from_secs(1)).is_ok() {
            last_step = start.elapsed();
            assert!(last_step < WAIT_LIMIT, "the build should stop");
        }
        eprintln!("the last step came after {last_step:?}");
    }
}

fn complete_output(steps: u32) -> Vec<String> {
    (0..steps).map(|step| format!("step {step}")).chain(["done 200000 bytes".into()]).collect()
}

#[test]
fn rolling_deploy_fails_no_build_and_loses_no_line() {
    let mut farm = Farm::start();
    for old in 0..3 {
        farm.add_replica();

        // The old replica is the dispatcher of some builds, and the worker of another replica's build.
        let on_old = (0..100)
            .map(|_| farm.build(old + 1, PLATFORMS[old % 2], DEPLOY_STEPS))
            .find(|(_, worker)| *worker == old);
        let mut builds = vec![on_old.unwrap().0];
        // Without open requests, the last replica begins its leave while its worker is still busy.
        if old < 2 {
            builds
                .extend(["linux", "linux", "arm"].map(|platform| farm.build(old, platform, DEPLOY_STEPS).0));
        }
        farm.replicas[old].process.signal(Signal::SIGTERM);
        builds.extend((0..4).map(|_| farm.build(old + 2, "linux", DEPLOY_STEPS).0));

        for lines in builds {
            assert_eq!(lines.collect::<Vec<_>>(), complete_output(DEPLOY_STEPS));
        }
        assert!(farm.replicas[old].process.wait().unwrap().success());
    }
}

#[test]
fn build_of_a_killed_worker_is_requeued() {
    let mut farm = Farm::start();
    for platform in PLATFORMS {
        let (lines, worker) = farm.remote_build(0, platform, 30);
        farm.replicas[worker].process.kill().unwrap();

        let second_attempt: Vec<_> = lines.skip_while(|line| line != "requeued").skip(1).collect();
        assert_eq!(second_attempt, complete_output(30));
    }
}

#[test]
fn build_stops_when_it_is_cancelled_or_its_client_goes_away() {
    let mut farm = Farm::start();
    for platform in PLATFORMS {
        drop(farm.remote_build(0, platform, u32::MAX));
        farm.wait_until_idle();

        let (lines, worker) = farm.remote_build(0, platform, u32::MAX);
        http(&farm.replicas[worker].http_addr, "DELETE", &format!("/build/{}", farm.last_id), "");
        farm.wait_until_idle();
        assert_eq!(lines.last().unwrap(), "cancelled");
    }
}

#[test]
fn build_survives_a_long_pause_of_its_dispatcher() {
    let mut farm = Farm::start();
    let (lines, _) = farm.remote_build(0, "linux", 30);
    farm.replicas[0].process.signal(Signal::SIGSTOP);
    std::thread::sleep(Duration::from_secs(12));
    farm.replicas[0].process.signal(Signal::SIGCONT);

    let lines: Vec<_> = lines.collect();
    assert!(lines.ends_with(&complete_output(30)), "{lines:?}");
}

#[test]
fn build_for_an_unknown_platform_fails() {
    let mut farm = Farm::start();
    let lines: Vec<_> = farm.submit(0, "amiga", 1).collect();
    assert!(
        matches!(&lines[..], [line] if line.starts_with("failed: ") && line.contains("amiga")),
        "{lines:?}"
    );
}
