//! The example `gateway` as three processes.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use memberlist_tests::loopback::WAIT_LIMIT;
use memberlist_tests::process::{Process, logged_addrs};
use memberlist_tests::programs;
use nix::sys::signal::Signal;

const OFFLINE: &str = r#"error the device "lamp" is offline"#;

struct Replica {
    process: Process,
    addr: String,
    device_addr: String,
    command_addr: String,
}

impl Replica {
    fn start(name: &str, seed: Option<&Self>) -> Self {
        let mut command = Command::new(programs::example("gateway"));
        command
            .env("MEMBERLIST_NAME", name)
            .envs(
                ["MEMBERLIST_BIND", "DEVICE_ADDR", "COMMAND_ADDR"].map(|variable| (variable, "127.0.0.1:0")),
            )
            .envs(seed.map(|seed| ("MEMBERLIST_JOIN", &seed.addr)))
            .env("MEMBERLIST_DRAIN_DELAY", "0.5s")
            .env_remove("RUST_LOG")
            .stderr(Stdio::piped());
        let mut process = Process::spawn(&mut command);

        let logged_addr = logged_addrs(&mut process);
        Self {
            process,
            addr: logged_addr("the node has started"),
            device_addr: logged_addr("listening on DEVICE_ADDR"),
            command_addr: logged_addr("listening on COMMAND_ADDR"),
        }
    }

    /// Connects the device `lamp`, which answers each line with `answer`. The thread ends when the socket closes.
    fn connect_lamp(&self, answer: &'static str) -> JoinHandle<()> {
        let mut socket = send_line(&self.device_addr, "lamp");
        let lines = BufReader::new(socket.try_clone().unwrap()).lines();
        thread::spawn(move || {
            for line in lines {
                if line.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock) {
                    panic!("the gateway has not closed the connection {answer:?}");
                }
                let _ = socket.write_all(format!("{answer}\n").as_bytes());
            }
        })
    }

    fn command(&self, line: &str) -> String {
        let socket = send_line(&self.command_addr, line);
        BufReader::new(socket).lines().next().unwrap().unwrap()
    }
}

fn send_line(addr: &str, line: &str) -> TcpStream {
    let mut socket = TcpStream::connect(addr).unwrap();
    socket.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
    socket.write_all(format!("{line}\r\n").as_bytes()).unwrap();
    socket
}

/// Waits until a command for the lamp has this result on each replica, because registrations spread asynchronously.
fn wait_for_result(replicas: &[&Replica], expected: &str) {
    let deadline = Instant::now() + WAIT_LIMIT;
    for replica in replicas {
        loop {
            let result = replica.command("lamp on");
            if result == expected {
                break;
            }
            assert!(Instant::now() < deadline, "expected {expected:?}, but got {result:?}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

#[test]
fn commands_from_all_replicas_follow_the_newest_connection_through_a_shutdown_and_a_crash() {
    let a = Replica::start("a", None);
    let mut b = Replica::start("b", Some(&a));
    let mut c = Replica::start("c", Some(&a));
    assert_eq!([&a, &b, &c].map(|replica| replica.command("lamp on")), [OFFLINE; 3]);

    let first = a.connect_lamp("first");
    wait_for_result(&[&a, &b, &c], "ok first");
    let second = b.connect_lamp("second");
    wait_for_result(&[&a, &b, &c], "ok second");
    first.join().unwrap();

    b.process.signal(Signal::SIGTERM);
    second.join().unwrap();
    assert!(b.process.wait().unwrap().success());
    wait_for_result(&[&a, &c], OFFLINE);

    let third = c.connect_lamp("third");
    wait_for_result(&[&a, &c], "ok third");
    c.process.kill().unwrap();
    third.join().unwrap();
    a.connect_lamp("fourth");
    wait_for_result(&[&a], "ok fourth");
}

#[test]
fn wrong_input_is_refused_with_its_cause() {
    let replica = Replica::start("a", None);
    for (line, expected) in
        [("lamp", "`ID COMMAND`"), ("* on", "wildcard"), (&"x".repeat(1023), "1024 bytes")]
    {
        let response = replica.command(line);
        assert!(response.starts_with("error ") && response.contains(expected), "{response}");
    }
    assert_eq!(replica.command(&format!("lamp {}", "x".repeat(1017))), OFFLINE);

    for id in ["", "two words", "*"] {
        let device = BufReader::new(send_line(&replica.device_addr, id));
        assert!(device.lines().next().is_none(), "the device {id:?} should get no ping");
    }
}
