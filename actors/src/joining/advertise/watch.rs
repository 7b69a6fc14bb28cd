//! Monitors the host's addresses, which can change while a node runs (DHCP, an unplugged cable, an expired
//! lease).

use std::net::{IpAddr, SocketAddr};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::membership::canonical;
use tokio::sync::oneshot;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::sleep;

use super::AddressChoice;
use crate::actor_messages::{OwnUpdate, ToState};
use crate::joining::JoiningNode;
use crate::network::Network;
use crate::runtime::{LogLine, log};

/// The interval between checks of the host's IP addresses. Addresses change quickly while a network is being
/// configured. The node therefore advertises a new address only after two consecutive checks have selected
/// it.
const INTERVAL: Duration = Duration::from_secs(5);

/// Periodically checks whether the host has a better address than `choice`, and if so, advertises the better
/// address.
pub(crate) async fn watch(
    node: &JoiningNode,
    network: &Arc<dyn Network>,
    bind: SocketAddr,
    choice: &mut AddressChoice,
) {
    let (bind, mut seen): (_, Option<IpAddr>) = (canonical(bind).ip(), None);
    loop {
        // `host()` may block, so it runs on a separate thread. The result is read only after the sleep, so
        // that tests in virtual time are deterministic.
        let host = spawn_blocking({
            let network = network.clone();
            move || network.host()
        });
        sleep(INTERVAL).await;
        let host = match host.await.map_err(JoinError::try_into_panic) {
            Ok(host) => host,
            // The caller reports the panic and restarts this task.
            Err(Ok(panic)) => resume_unwind(panic),
            Err(Err(_cancelled)) => continue,
        };
        let better = choice.better(bind, &host).filter(|better| node.config.allows(better.ip));
        let before = std::mem::replace(&mut seen, better.as_ref().map(|better| better.ip));
        let Some(better) = better.filter(|better| before == Some(better.ip)) else { continue };
        let (reply, answer) = oneshot::channel();
        let update = Box::new(OwnUpdate { ip: Some(better.ip), ..OwnUpdate::default() });
        // The update fails if the node has left the cluster. It is retried after the next check.
        if node.mailboxes.state.command(ToState::Update { update, reply }).is_err()
            || !matches!(answer.await, Ok(Ok(())))
        {
            continue;
        }
        let (before, addr) = (choice.ip, better.ip);
        log!(node, LogLine::Address, info, %addr, %before, "advertised address changed; using {better}");
        *choice = better;
    }
}
