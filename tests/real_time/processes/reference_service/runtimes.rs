//! Rolling deploys of services whose keyed actors run on threads of their own.

use std::sync::atomic::AtomicBool;
use std::thread;

use super::replicas::{Deployment, Program, Replica, wait_until};
use super::traffic::Client;
use super::{CONNECTION_WHILE_STOPPING, StopTraffic};

/// Restarts three replicas one after the other, while each of the `clients` runs. Returns the new replicas.
pub fn deploy_under_traffic(deployment: &Deployment, clients: &[fn(&Client<'_>)]) -> Vec<Replica> {
    let replicas = deployment.start(&[0, 1, 2]);
    let is_done = AtomicBool::new(false);
    let client = Client { addr: deployment.balancer.addr(), is_done: &is_done };
    let replicas = thread::scope(|scope| {
        let _stop = StopTraffic(&is_done);
        for traffic in clients {
            scope.spawn(|| traffic(&client));
        }

        let mut restarted = Vec::new();
        for old in replicas {
            let identity = old.identity();
            old.terminate();
            restarted.extend(deployment.start(&[identity]));
        }
        restarted
    });

    for words in ["ERROR", "were lost", "has not stopped in time"] {
        let mut lines = deployment.log_lines_with(words);
        lines.retain(|line| !line.ends_with(CONNECTION_WHILE_STOPPING));
        assert_eq!(lines, [""; 0]);
    }
    replicas
}

#[test]
fn axum_example_keeps_its_sessions_carts_and_job_in_a_deploy() {
    let mut deployment = Deployment::new(5);
    deployment.program = Program::Axum;
    let _replicas = deploy_under_traffic(
        &deployment,
        &[|client| client.use_sessions(), |client| client.fill_carts("ann")],
    );

    let runs = deployment.finished_jobs().len();
    wait_until("a run of the job on the new replicas", || deployment.finished_jobs().len() > runs);
    let finished = deployment.finished_jobs();
    assert!(
        finished.windows(2).all(|pair| pair[1] == pair[0] + 10),
        "skipped or repeated runs: {finished:?}"
    );
}

#[test]
fn actix_web_hands_off_the_carts_of_its_threads_in_a_deploy() {
    let mut deployment = Deployment::new(6);
    deployment.program = Program::CartsOnThreads;
    deploy_under_traffic(
        &deployment,
        &[|client| client.fill_carts("ann"), |client| client.fill_carts("bob")],
    );
}
