//! Faults of one of three replicas that only real processes can have. The stage `nightly-incidents` runs these tests.

use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Instant;

use memberlist_tests::directory::Directory;
use memberlist_tests::http::try_http;
use memberlist_tests::secs;
use serde_json::{Value, json};

use super::replicas::{Deployment, Replica, wait_until};
use super::websockets::{MASKED_PONG, begin_to_connect};

const FAULTY: usize = 2;

fn status_of(replica: &Replica, path: &str) -> u16 {
    try_http(&replica.http_addr, "GET", path, "", "").unwrap().status
}

/// Serves users on the healthy replicas for five minutes, and checks their diagnosis. `keep_up` prolongs the fault.
fn assert_blamed(deployment: &Deployment, replicas: &[Replica], remedy: &str, mut keep_up: impl FnMut()) {
    let began = Instant::now();
    for (user, replica) in replicas[..FAULTY].iter().cycle().enumerate() {
        for path in [format!("/login/{user}"), format!("/carts/{}/apple", user % 20)] {
            let _ = try_http(&replica.http_addr, "POST", &path, "", "");
        }
        keep_up();
        thread::sleep(secs(1));

        let age = began.elapsed();
        let output = deployment.cli(replica).args(["doctor", "--json"]).output().unwrap();
        let diagnosis: Value =
            serde_json::Deserializer::from_slice(&output.stdout).into_iter().next().unwrap().unwrap();
        let findings = diagnosis["findings"].as_array().unwrap();
        let context = format!("after {age:?} on web-{}: {diagnosis:#}", replica.identity());

        if age >= secs(30) {
            assert!(findings.iter().all(|finding| finding["culprits"] == json!(["web-2"])), "{context}");
        }
        if age >= secs(90) {
            let status = deployment.cli(replica).arg("status").output().unwrap();
            assert!(status.status.code() == Some(1) && status.stdout.starts_with(b"web-2"), "{status:?}");
            assert!(
                findings.len() == 1 && findings[0]["advice"].as_str().unwrap().contains(remedy),
                "{context}"
            );
        }
        if age >= secs(300) {
            return;
        }
    }
}

#[test]
#[ignore = "takes five minutes"]
fn replica_without_file_descriptors_is_told_to_raise_its_limit() {
    let deployment = Deployment::new(27);
    let replicas = deployment.start(&[0, 1, FAULTY]);
    let faulty = &replicas[FAULTY];
    rlimit::prlimit(faulty.pid() as i32, rlimit::Resource::NOFILE, Some((128, 128)), None).unwrap();

    let sockets: Vec<_> = (0..256).map(|user| begin_to_connect(faulty, user)).collect();
    let keep_sockets_open = || {
        for mut socket in &sockets {
            let _ = socket.write_all(&MASKED_PONG);
        }
    };
    assert_blamed(&deployment, &replicas, "Raise the limit of open files", keep_sockets_open);
}

#[test]
#[ignore = "takes a minute"]
fn readiness_fails_while_a_full_log_pipe_blocks_the_thread_of_the_node() {
    let deployment = Deployment::new(28);
    let mut replicas = deployment.start(&[0, 1, FAULTY]);
    let faulty = replicas.pop().unwrap();

    *deployment.unread_log.lock().unwrap() = Some("web-2".into());
    let pipe = format!("/proc/{}/fd/2", faulty.pid());
    let mut pipe = OpenOptions::new().write(true).custom_flags(nix::libc::O_NONBLOCK).open(pipe).unwrap();
    // The reader takes one more buffer before it stops.
    for _ in 0..2 {
        while pipe.write(&[b' '; 512]).is_ok() && pipe.write(b"\n").is_ok() {}
        while pipe.write(b"\n").is_ok() {}
        thread::sleep(secs(1));
    }

    // The node logs the new member.
    let _new = deployment.start(&[3]);
    wait_until("the probe to fail", || status_of(&faulty, "/readyz") == 503);
    let response = try_http(&faulty.http_addr, "GET", "/readyz", "", "").unwrap();
    assert_eq!(response.body, "not ready: the node's thread is blocked\n");
    assert_eq!(status_of(&faulty, "/livez"), 200);

    *deployment.unread_log.lock().unwrap() = None;
    wait_until("the probe to pass", || status_of(&faulty, "/readyz") == 200);
}

#[test]
#[ignore = "takes five minutes, and needs root"]
fn frozen_disk_is_named_first() {
    let deployment = Deployment::new(29);
    let disk = LoopDisk::mount(&deployment.data_dir(FAULTY));
    let replicas = deployment.start(&[0, 1, FAULTY]);

    // This is dropped before the replicas, because a process cannot end during a write to a frozen disk.
    let _frozen = disk.freeze();
    assert_blamed(&deployment, &replicas, "Check that the disk responds", || {});
}

/// A file system in a new image file. A shell thaws and unmounts it when its input ends, even if this process is killed.
struct LoopDisk {
    shell: Child,
    _image_dir: Directory,
}

impl LoopDisk {
    const SCRIPT: &str = r#"
        set -eu
        mkdir "$2" && truncate --size 64M "$1" && mkfs.ext4 -q "$1" && mount -o loop "$1" "$2" || exit
        trap 'fsfreeze --unfreeze "$2" 2>/dev/null || true; umount --lazy "$2"' EXIT
        trap exit HUP INT PIPE TERM
        echo done
        read -r _
        fsfreeze --freeze "$2"
        echo done
        read -r _
    "#;

    fn mount(dir: &Path) -> Self {
        let image_dir = Directory::new();
        let mut command = Command::new("bash");
        command.args(["-c", Self::SCRIPT, "bash"]).arg(image_dir.file("disk")).arg(dir);
        let shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { shell, _image_dir: image_dir }.after_step()
    }

    fn freeze(mut self) -> Self {
        writeln!(self.shell.stdin.as_mut().unwrap()).unwrap();
        self.after_step()
    }

    fn after_step(mut self) -> Self {
        let mut line = String::new();
        BufReader::new(self.shell.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "done\n");
        self
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // `wait` closes the shell's input.
        let _ = self.shell.wait();
    }
}
