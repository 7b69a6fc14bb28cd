//! The procedures of `docs/operations/running.md` that differ between the agent and an application.

use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Instant;

use memberlist_tests::http::try_http;
use serde_json::Value;

use super::StopTraffic;
use super::replicas::{Deployment, wait_until};
use super::traffic::Client;

#[test]
fn leave_shuts_a_replica_down_and_fails_no_request() {
    let deployment = Deployment::new(25);
    let [leaving, staying] = deployment.start(&[0, 1]).try_into().ok().unwrap();
    let is_done = AtomicBool::new(false);
    let client = Client { addr: deployment.balancer.addr(), is_done: &is_done };

    thread::scope(|scope| {
        let _stop = StopTraffic(&is_done);
        scope.spawn(|| client.use_sessions());
        scope.spawn(|| client.fill_carts("ann"));
        wait_until("carts on the leaving replica", || leaving.carts() > 0);

        let asked = Instant::now();
        assert_eq!(deployment.command(&leaving, "leave"), "left\n");
        assert!(try_http(&leaving.http_addr, "GET", "/livez", "", "").is_err(), "the server still runs");
        leaving.wait_for_exit(asked);
    });

    wait_until("the leave message", || deployment.command(&staying, "members").contains("1 alive, 1 left"));
}

#[test]
fn commands_that_replace_the_agents_signals_work_in_an_application() {
    let mut deployment = Deployment::new(26);
    deployment.has_seeds = false;
    let [replica, other] = deployment.start(&[0, 1]).try_into().ok().unwrap();
    let info: Value = serde_json::from_str(&deployment.command(&other, "--json info")).unwrap();
    let manual = include_str!("../../../../docs/operations/running.md");

    for (command, expected) in
        [("tags set NAME=VALUE", "NAME=VALUE"), ("join ADDRESS", "web-1"), ("metrics", "memberlist_ready 1")]
    {
        assert!(manual.contains(&format!("`memberlist {command}`")), "{command}");
        let printed =
            deployment.command(&replica, &command.replace("ADDRESS", info["addr"].as_str().unwrap()));
        assert!(printed.contains(expected), "{command}: {printed}");
    }
}
