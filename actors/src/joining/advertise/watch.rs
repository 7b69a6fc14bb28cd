//! Monitors the host's addresses, which can change while a node runs (DHCP, an unplugged cable, an expired
//! lease).

use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::choice::keep_allowed;
use crate::joining::JoiningContext;
use crate::network::{Host, Network};
use crate::runtime::{LogLine, log};

/// The interval between checks of the host's IP addresses. Addresses change quickly while a network is being
/// configured. The node therefore advertises a new address only after two consecutive checks have selected
/// it.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Periodically checks whether the host has a better address, and if so, advertises the better address.
/// Returns immediately if the node's address is fixed.
pub(crate) async fn watch(node: &JoiningContext) {
    let Some(address) = &node.address else { return };
    let mut previous_candidate = None;

    loop {
        let Some(host) = query_host_and_sleep(address.network.clone()).await else { continue };
        let allowed_host = keep_allowed(host, &node.core.config);

        let mut state = address.state.lock().await;
        let Some(candidate) =
            state.choice.reconsider(address.bind, &allowed_host, |peer| address.route_source(peer))
        else {
            previous_candidate = None;
            continue;
        };
        let is_confirmed_by_second_check = previous_candidate == Some(candidate.ip);
        if !is_confirmed_by_second_check {
            previous_candidate = Some(candidate.ip);
            continue;
        }

        // The update fails if the node has left the cluster. It is retried after the next check.
        let old_ip = state.choice.ip;
        let has_switched = state.switch(node, candidate).await;
        if has_switched {
            let choice = &state.choice;
            log!(
                node.core, LogLine::Address, info, addr = %choice.ip, before = %old_ip,
                "advertised address changed; using {choice}"
            );
        }
    }
}

/// Queries the host's addresses, and returns them after [`CHECK_INTERVAL`]. Returns `None` if the query was cancelled.
async fn query_host_and_sleep(network: Arc<dyn Network>) -> Option<Host> {
    // `host()` may block, so it runs on a separate thread. The result is read only after the sleep, so
    // that tests in virtual time are deterministic.
    let query = spawn_blocking(move || network.host());
    sleep(CHECK_INTERVAL).await;

    match query.await {
        Ok(host) => Some(host),
        // The node reports the panic and restarts this task.
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        Err(_cancelled) => None,
    }
}
