//! One deploy and one crash. These are the only tests of processes in `.ci/run quick`.

use super::kill_in_turn_under_traffic;
use super::replicas::Deployment;
use super::runtimes::deploy_under_traffic;

#[test]
fn rolling_deploy_keeps_sessions_and_carts() {
    deploy_under_traffic(
        &Deployment::new(20),
        &[|client| client.use_sessions(), |client| client.fill_carts("ann")],
    );
}

#[test]
fn crash_loses_no_acknowledged_cart_item() {
    kill_in_turn_under_traffic(&Deployment::new(21), 1);
}
