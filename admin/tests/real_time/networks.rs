//! Tests of what `doctor` and `status` report on networks that block UDP or rewrite source addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix_memberlist::network::SystemNetwork;
use actix_memberlist::{Cluster, ClusterBuilder, Config, Key};
use actix_memberlist_admin::Admin;
use memberlist_tests::altered_network::{Alteration, Altered};
use memberlist_tests::loopback::WAIT_LIMIT;
use serde_json::Value;

use crate::TOKEN;
use crate::real_time::application::{command, serve_node};

/// A firewall that drops all datagrams while the flag is set.
#[derive(Clone)]
struct NoUdp(Arc<AtomicBool>);

impl Alteration for NoUdp {
    fn before_send(&self, _: &[u8], _: SocketAddr, _: SocketAddr) -> io::Result<bool> {
        Ok(!self.0.load(Relaxed))
    }
}

/// Makes incoming streams appear to come from an Istio sidecar.
#[derive(Clone)]
struct Sidecar;

impl Alteration for Sidecar {
    fn source_of_stream(&self, from: SocketAddr) -> SocketAddr {
        // A proxy opens its own connection, which has another port.
        ([127, 0, 0, 6], from.port() ^ 1).into()
    }
}

/// Starts three nodes that try to join each other, and returns the HTTP address of `n1`.
fn cluster(
    config: Config,
    network: impl Alteration,
    configure: fn(ClusterBuilder) -> ClusterBuilder,
) -> SocketAddr {
    serve_node(async move || {
        let mut nodes = Vec::new();
        for name in ["n1", "n2", "n3"] {
            let builder = Cluster::builder(name).config(config.clone()).bind_addr("127.0.0.1:0");
            let builder = configure(builder).network(Altered(SystemNetwork, network.clone()));
            nodes.push(builder.start().await.unwrap());
        }
        let seed = nodes[0].view().local().addr.to_string();
        for node in &nodes[1..] {
            // One test expects the join to fail.
            let _ = node.join(&[&seed]).await;
        }
        let admins: Vec<_> = nodes[1..].iter().map(|node| Admin::new(node).unwrap()).collect();
        (nodes[0].clone(), (nodes, admins))
    })
}

/// Returns the kinds in one of the lists that `doctor` returns.
fn kinds(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|found| found["about"].as_str().unwrap()).collect()
}

/// Runs `doctor` until its JSON output satisfies `is_wanted`, and returns that output.
fn wait_for_doctor(addr: SocketAddr, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let begin = Instant::now();
    loop {
        let (_, printed) = command(addr, TOKEN, &["--json", "doctor"]);
        let answer = serde_json::Deserializer::from_str(&printed).into_iter().next().unwrap().unwrap();
        if is_wanted(&answer) {
            return answer;
        }
        assert!(begin.elapsed() < WAIT_LIMIT, "{answer}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Waits until the only finding has the given kind and its text and advice contain all `parts`.
fn wait_for_only_finding(addr: SocketAddr, kind: &str, parts: &[&str]) -> Value {
    wait_for_doctor(addr, |answer| {
        let text = format!("{} {}", answer["findings"][0]["text"], answer["findings"][0]["advice"]);
        kinds(&answer["findings"]) == [kind] && parts.iter().all(|part| text.contains(part))
    })
}

#[test]
fn blocked_udp_is_one_finding_that_names_the_setting_until_udp_works() {
    let is_blocked = Arc::new(AtomicBool::new(true));
    let addr = cluster(Config::local(), NoUdp(is_blocked.clone()), |builder| builder);
    let parts = ["--tcp-only", "MEMBERLIST_TCP_ONLY", "ClusterBuilder::tcp_only", "(also at n2, n3)"];
    wait_for_only_finding(addr, "udp_fallback", &parts);
    assert!(command(addr, TOKEN, &["info"]).1.contains("UDP is blocked"));
    is_blocked.store(false, Relaxed);
    wait_for_doctor(addr, |answer| !kinds(&answer["findings"]).contains(&"udp_fallback"));
}

#[test]
fn tcp_only_cluster_without_udp_has_no_findings() {
    let addr = cluster(Config::local(), NoUdp(Arc::new(true.into())), |builder| builder.tcp_only(true));
    // Blocked UDP would be reported after three probes.
    std::thread::sleep(5 * Config::local().probe_interval);
    let answer = wait_for_doctor(addr, |answer| kinds(&answer["findings"]).is_empty());
    assert!(kinds(&answer["hints"]).is_empty(), "{answer}");
    assert_eq!(
        command(addr, TOKEN, &["status"]),
        (0, "all is well: 3 members are alive (TCP only)\n".into())
    );
}

#[test]
fn sidecar_outside_the_allowed_networks_is_one_finding() {
    let cidrs_allowed = Some(vec!["127.0.0.1/32".parse().unwrap()]);
    let addr = cluster(Config { cidrs_allowed, ..Config::local() }, Sidecar, |builder| builder);
    wait_for_only_finding(addr, "proxy_refused", &["service mesh", "add 127.0.0.6 to cidrs_allowed"]);
}

#[test]
fn sidecar_without_a_key_is_one_finding_and_no_hint() {
    let addr = cluster(Config::local(), Sidecar, |builder| builder);
    let answer = wait_for_only_finding(addr, "unverified", &["127.0.0.6", "Set a key", "also at"]);
    assert!(kinds(&answer["hints"]).is_empty(), "{answer}");
    assert_eq!(command(addr, TOKEN, &["status"]).0, 1);
}

#[test]
fn sidecar_with_a_key_is_only_a_hint() {
    let addr = cluster(Config::local(), Sidecar, |builder| {
        builder.key("000102030405060708090a0b0c0d0e0f".parse::<Key>().unwrap())
    });
    wait_for_doctor(addr, |answer| {
        kinds(&answer["findings"]).is_empty() && kinds(&answer["hints"]) == ["proxy"]
    });
    let (code, printed) = command(addr, TOKEN, &["doctor"]);
    assert!(code == 0 && printed.starts_with("nothing is wrong\nhint: "), "{code}: {printed}");
    assert_eq!(command(addr, TOKEN, &["status"]), (0, "all is well: 3 members are alive\n".into()));
}
