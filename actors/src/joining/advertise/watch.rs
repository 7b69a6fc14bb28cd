//! Monitors the host's addresses, which can change while a node runs (DHCP, an unplugged cable, an expired
//! lease).

use std::panic::resume_unwind;
use std::time::Duration;

use tokio::task::{JoinError, spawn_blocking};
use tokio::time::sleep;

use super::choice::allowed;
use crate::joining::JoiningNode;
use crate::runtime::{LogLine, log};

/// The interval between checks of the host's IP addresses. Addresses change quickly while a network is being
/// configured. The node therefore advertises a new address only after two consecutive checks have selected
/// it.
const INTERVAL: Duration = Duration::from_secs(5);

/// Periodically checks whether the host has a better address, and if so, advertises the better address.
/// Returns immediately if the node's address is fixed.
pub(crate) async fn watch(node: &JoiningNode) {
    let Some(address) = &node.address else { return };
    let mut seen = None;
    loop {
        // `host()` may block, so it runs on a separate thread. The result is read only after the sleep, so
        // that tests in virtual time are deterministic.
        let host = spawn_blocking({
            let network = address.network.clone();
            move || network.host()
        });
        sleep(INTERVAL).await;
        let host = match host.await.map_err(JoinError::try_into_panic) {
            Ok(host) => host,
            // The caller reports the panic and restarts this task.
            Err(Ok(panic)) => resume_unwind(panic),
            Err(Err(_cancelled)) => continue,
        };
        let mut state = address.state.lock().await;
        let better =
            state.choice.next(address.bind, &allowed(host, &node.core.config), |peer| address.source(peer));
        let before = std::mem::replace(&mut seen, better.as_ref().map(|better| better.ip));
        let Some(better) = better.filter(|better| before == Some(better.ip)) else { continue };
        let (before, addr) = (state.choice.ip, better.ip);
        // The update fails if the node has left the cluster. It is retried after the next check.
        if state.switch(node, better).await {
            let choice = &state.choice;
            log!(node.core, LogLine::Address, info, %addr, %before, "advertised address changed; using {choice}");
        }
    }
}
