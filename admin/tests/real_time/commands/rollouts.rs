//! `members` shows the progress of an upgrade and of a TLS rollout.

use actix_memberlist::{Cluster, Config, Until, Wire};
use actix_memberlist_admin::Admin;
use memberlist_tests::loopback::{WAIT_LIMIT, patient};
use memberlist_tests::process::Signal;

use super::{run, until_all_alive};
use crate::TOKEN;
use crate::real_time::agents::{Agent, TestDir};
use crate::real_time::application::{command, serve_node};

/// Returns the cells below `header` in the output of `members`.
fn column(printed: &str, header: &str) -> Vec<String> {
    let start = printed.lines().next().unwrap().find(header).unwrap_or_else(|| panic!("{printed}"));
    let rows = printed.lines().skip(1).take_while(|line| line.contains("127.0.0.1"));
    rows.map(|row| row[start..].split("  ").next().unwrap().to_owned()).collect()
}

#[test]
fn members_shows_the_version_of_each_member() {
    let addr = serve_node(async || {
        let builder = |name: &str| Cluster::builder(name).bind_addr("127.0.0.1:0");
        let node = builder("a").start().await.unwrap();
        let mut peers = Vec::new();
        for peer in [builder("b"), builder("c")] {
            let peer = peer.start().await.unwrap();
            peer.join(&[&node.view().local().addr.to_string()]).await.unwrap();
            peers.push(peer);
        }
        assert!(node.ready(Until::Members(3), WAIT_LIMIT).await.unwrap().is_met());
        // Only `b` has admin routes, and can report its version.
        let admin = Admin::new(&peers[0]).unwrap();
        (node, (peers, admin))
    });
    let info = command(addr, TOKEN, &["--json", "info"]).1;
    let info: serde_json::Value = serde_json::from_str(&info).unwrap();
    let own = info["version"].as_str().unwrap();
    assert!(own.starts_with(env!("CARGO_PKG_VERSION")), "{own}");
    let (code, printed) = command(addr, TOKEN, &["members"]);
    assert_eq!(code, 0);
    assert_eq!(column(&printed, "VERSION"), [own, own, "-"], "{printed}");
    assert!(!printed.contains("versions differ") && !printed.contains("TLS"), "{printed}");
}

#[test]
fn hashicorp_protocol_versions_are_not_shown_as_wire_versions() {
    let addr = serve_node(async || {
        let config = || Config { wire: Wire::HashiCorp, ..patient() };
        let builder = |name: &str| Cluster::builder(name).config(config()).bind_addr("127.0.0.1:0");
        let node = builder("a").start().await.unwrap();
        let peer = builder("b").start().await.unwrap();
        node.join(&[&peer.view().local().addr.to_string()]).await.unwrap();
        assert!(node.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
        (node, peer)
    });
    let printed = command(addr, TOKEN, &["--json", "members"]).1;
    let response: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(response["members"][1].get("wire_version"), Some(&serde_json::Value::Null), "{printed}");
}

#[test]
fn members_and_info_show_the_step_of_a_tls_rollout() {
    let dir = TestDir::new();
    std::fs::write(dir.file("authorities.pem"), dir.certificate("own")).unwrap();
    let settings = |name: &str, step: &str| dir.settings(name, "", "own", &format!("use = {step:?}"));
    let n1 = Agent::start(&dir, "n1", "127.0.0.1:0", &["--config", &settings("n1", "heard")]);
    let mut n2 = Agent::start(&dir, "n2", "127.0.0.1:0", &["--join", &n1.addr]);
    let members = || {
        until_all_alive(&dir, &["n1", "n2"]);
        run(&dir, "n2", &["members"]).1
    };
    let printed = members();
    assert_eq!(column(&printed, "TLS"), ["heard", "off"], "{printed}");
    assert!(
        printed.ends_with("\nTLS modes differ: heard on 1, off on 1\n") && !printed.contains("versions"),
        "{printed}"
    );

    assert!(n2.stop(Signal::SIGTERM));
    n2 = Agent::start(&dir, "n2", "127.0.0.1:0", &["--join", &n1.addr, "--config", &settings("n2", "heard")]);
    for (agent, name, step, expected) in [
        (&n1, "n1", "spoken", ["spoken", "heard"]),
        (&n2, "n2", "spoken", ["spoken", "spoken"]),
        (&n1, "n1", "required", ["required", "spoken"]),
    ] {
        settings(name, step);
        agent.reload(&dir, name);
        let printed = members();
        assert_eq!(column(&printed, "TLS"), expected, "{printed}");
        assert_eq!(printed.contains("TLS modes differ"), expected[0] != expected[1], "{printed}");
    }
    assert!(run(&dir, "n1", &["info"]).1.lines().any(|line| line.split_whitespace().eq(["tls", "required"])));
}
