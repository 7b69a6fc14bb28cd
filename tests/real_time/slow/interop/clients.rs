//! Interoperability with Serf and Alertmanager, using the unmodified Debian packages.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::Command;

use actix_memberlist::member_info::VersionRange;
use actix_memberlist::{Broadcast, Cluster, Config, MemberState, Wire};
use memberlist_slow_tests::hashicorp_nodes::{TIMEOUT, host};
use memberlist_tests::directory::Directory;
use memberlist_tests::http::try_http;
use memberlist_tests::loopback::wait_until;
use memberlist_tests::process::Process;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::run_interop;

/// Returns an address whose port was free a moment ago. Serf and Alertmanager do not accept port 0.
fn free_addr(host: Ipv4Addr) -> SocketAddr {
    TcpListener::bind((host, 0)).and_then(|listener| listener.local_addr()).unwrap()
}

/// Starts a node and joins it through `seed`. A node whose name starts with `tagged` gets a tag.
async fn start(name: &str, config: Config, seed: SocketAddr) -> Cluster {
    let node = Cluster::builder(name).config(config).bind_addr((seed.ip(), 0));
    let node = if name.starts_with("tagged") { node.tag("role", "cache") } else { node };
    let node = node.start().await.unwrap();
    // The seed may still be starting.
    let start = std::time::Instant::now();
    while let Err(error) = node.join(&[&seed.to_string()]).await {
        assert!(start.elapsed() < TIMEOUT, "{error}");
    }
    node
}

fn serf_agent(name: &str, bind: SocketAddr, rpc: SocketAddr, extra_flag: String) -> Process {
    let addresses = [format!("-node={name}"), format!("-bind={bind}"), format!("-rpc-addr={rpc}")];
    Process::start(Command::new("serf").args(["agent", "-profile=local"]).args(addresses).arg(extra_flag))
}

/// Returns a member's status and tags as reported by `serf members`.
fn serf_member(rpc: SocketAddr, name: &str) -> Option<(String, Value)> {
    let output =
        Command::new("serf").args(["members", "-format=json", &format!("-rpc-addr={rpc}")]).output().unwrap();
    let listed: Value = serde_json::from_slice(&output.stdout).ok()?;
    let member = listed["members"].as_array()?.iter().find(|member| member["name"] == name)?;
    Some((member["status"].as_str()?.to_owned(), member["tags"].clone()))
}

#[test]
fn serf_lists_a_node_with_its_tags_and_sees_it_fail_and_leave() {
    run_interop(async {
        let host = host();
        let bind = free_addr(host);
        let rpc = free_addr(host);
        let agent = serf_agent("serf", bind, rpc, "-tag=role=web".into());
        // The versions of Serf's own protocol, which runs on top of memberlist.
        let delegate_version = VersionRange { min: 2, max: 5, current: 5 };
        let config = || Config { wire: Wire::HashiCorp, delegate_version, ..Config::local() };
        let status =
            |name: &str, wanted: &str| serf_member(rpc, name).is_some_and(|(status, _)| status == wanted);

        let node = start("tagged", config(), bind).await;
        wait_until("Serf lists the node", || status("tagged", "alive")).await;
        assert_eq!(serf_member(rpc, "tagged").unwrap().1, serde_json::json!({ "role": "cache" }));
        assert_eq!(node.view().get("serf").unwrap().tags["role"], "web");
        node.shutdown().await;
        wait_until("Serf reports the node as failed", || status("tagged", "failed")).await;

        // Serf recognizes a graceful leave only if the node broadcasts Serf's own leave message, with a
        // Lamport time later than any that Serf has seen: 0, {"LTime": 100, "Node": "polite", "Prune":
        // false}.
        let node = start("polite", config(), bind).await;
        wait_until("Serf lists the node", || status("polite", "alive")).await;
        let leave_message = b"\0\x83\xa5LTime\x64\xa4Node\xa6polite\xa5Prune\xc2";
        node.broadcast_bytes(Broadcast::new(&leave_message[..])).unwrap().await.unwrap();
        wait_until("Serf has received the leave message", || status("polite", "leaving")).await;
        node.leave(TIMEOUT).await.unwrap();
        wait_until("Serf reports the node as left", || status("polite", "left")).await;

        // Check that the node also detects when Serf leaves or crashes.
        let watcher = start("watcher", config(), bind).await;
        let state = || watcher.view().get("serf").map(|member| member.state);
        assert_eq!(state(), Some(MemberState::Alive));
        // Serf announces a leave only if it knows a peer, and it replies to a join before adding the joining
        // node.
        wait_until("Serf lists the node", || status("watcher", "alive")).await;
        let left = Command::new("serf").args(["leave", &format!("-rpc-addr={rpc}")]).output().unwrap();
        assert!(left.status.success());
        wait_until("Serf has left", || state() == Some(MemberState::Left)).await;
        drop(agent);
        let bind = free_addr(host);
        let rpc = free_addr(host);
        let again = serf_agent("again", bind, rpc, format!("-join={}", watcher.view().local().addr));
        let state = || watcher.view().get("again").map(|member| member.state);
        wait_until("Serf has joined", || state() == Some(MemberState::Alive)).await;
        drop(again);
        wait_until("Serf has crashed", || state() == Some(MemberState::Dead)).await;
    });
}

/// Returns the number of members that an Alertmanager reports.
fn alertmanager_members(web: SocketAddr) -> Option<u32> {
    let text = try_http(web, "GET", "/metrics", "", "").ok()?.body;
    text.lines().find_map(|line| line.strip_prefix("alertmanager_cluster_members "))?.trim().parse().ok()
}

#[test]
fn alertmanager_counts_a_node_until_it_leaves_or_crashes() {
    run_interop(async {
        let host = host();
        let bind = free_addr(host);
        let web = free_addr(host);
        let dir = Directory::new();
        let settings = dir.write("settings.yml", "route:\n  receiver: none\nreceivers:\n- name: none\n");
        let mut command = Command::new("prometheus-alertmanager");
        command.arg(format!("--config.file={}", settings.display())).args([
            format!("--storage.path={}", dir.path().display()),
            format!("--web.listen-address={web}"),
            format!("--cluster.listen-address={bind}"),
            "--cluster.probe-interval=200ms".into(),
            "--cluster.probe-timeout=100ms".into(),
            "--cluster.gossip-interval=50ms".into(),
            "--cluster.settle-timeout=1s".into(),
        ]);
        let mut process = Process::start(&mut command);
        wait_until("Alertmanager runs", || alertmanager_members(web) == Some(1)).await;
        let config = || Config { wire: Wire::HashiCorp, ..Config::local() };

        let leaving = start("leaving", config(), bind).await;
        wait_until("Alertmanager counts the node", || alertmanager_members(web) == Some(2)).await;
        leaving.leave(TIMEOUT).await.unwrap();
        wait_until("Alertmanager has detected the leave", || alertmanager_members(web) == Some(1)).await;
        let crashing = start("crashing", config(), bind).await;
        wait_until("Alertmanager counts the node", || alertmanager_members(web) == Some(2)).await;
        crashing.shutdown().await;
        wait_until("Alertmanager has detected the crash", || alertmanager_members(web) == Some(1)).await;

        let watcher = start("watcher", config(), bind).await;
        // Alertmanager picks a new name each time it starts.
        let is_there = |state| {
            let view = watcher.view();
            view.all().any(|member| member.name() != "watcher" && member.state == state)
        };
        wait_until("the node lists Alertmanager as alive", || is_there(MemberState::Alive)).await;
        // Alertmanager announces a leave only if it knows a peer, and it replies to a join before adding the
        // joining node.
        wait_until("Alertmanager counts the node", || alertmanager_members(web) == Some(2)).await;
        process.signal(Signal::SIGTERM);
        wait_until("Alertmanager has left", || is_there(MemberState::Left)).await;
        process.wait().unwrap();
        let again = Process::start(command.arg(format!("--cluster.peer={}", watcher.view().local().addr)));
        wait_until("Alertmanager has joined", || is_there(MemberState::Alive)).await;
        drop(again);
        wait_until("Alertmanager has crashed", || is_there(MemberState::Dead)).await;
    });
}
