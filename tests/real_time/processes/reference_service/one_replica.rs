//! The reference service with a single replica.

use memberlist_tests::http::try_http;

use super::replicas::{Deployment, Replica, wait_until};

/// Logs a user in, and returns the header with the cookie.
fn log_in(replica: &Replica) -> String {
    let response = try_http(&replica.http_addr, "POST", "/login/ann", "", "").unwrap();
    format!("cookie: {}\r\n", response.header("set-cookie").unwrap().split(';').next().unwrap())
}

fn user(replica: &Replica, cookie: &str) -> String {
    try_http(&replica.http_addr, "GET", "/me", cookie, "").unwrap().body
}

#[test]
fn ctrl_c_stops_a_replica_without_seeds_with_no_wait_and_keeps_its_login() {
    let mut deployment = Deployment::new(7);
    deployment.has_seeds = false;
    let replica = deployment.start(&[0]).remove(0);
    let cookie = log_in(&replica);
    assert_eq!(try_http(&replica.http_addr, "POST", "/carts/ann/tea", "", "").unwrap().status, 200);
    replica.press_ctrl_c();

    let count = |words| deployment.log_lines_with(words).len();
    wait_until("the end of the log", || count("the node has stopped") == 1);
    assert_eq!(["the node has started", "this replica is ready"].map(count), [1, 1]);
    assert_eq!(
        ["the drain delay", "a replica to take over", "were lost", "no member confirmed"].map(count),
        [0; 4]
    );
    assert_eq!(count("supervisor"), 0);
    let unsaved = deployment.log_lines_with("state without a file");
    assert!(matches!(&unsaved[..], [line] if line.contains("keyed_states=1")), "{unsaved:?}");

    assert_eq!(user(&deployment.start(&[0])[0], &cookie), "ann");
}

#[test]
fn last_replica_serves_logins_after_a_restart_although_its_seeds_are_gone() {
    let deployment = Deployment::new(8);
    let [last, peer] = deployment.start(&[0, 1]).try_into().ok().unwrap();
    let old_cookie = log_in(&peer);
    // With peers, Ctrl-C keeps the drain delay.
    peer.press_ctrl_c();
    assert_eq!(deployment.log_lines_with("the drain delay").len(), 1);
    drop(last);

    let last = deployment.start(&[0]).remove(0);
    assert_eq!([old_cookie, log_in(&last)].map(|cookie| user(&last, &cookie)), ["ann"; 2]);
    assert_eq!(deployment.log_lines_with("continuing as the only replica").len(), 1);
}
