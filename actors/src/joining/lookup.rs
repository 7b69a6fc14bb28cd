//! The addresses of seeds that are given as host names, at the start and again when they have moved.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use memberlist_protocol::membership::{Name, canonical};
use memberlist_protocol::sync::reconnect::SeedIdentity;
use rand::seq::IndexedRandom;
use tokio::time::timeout;

use crate::joining::JoiningNode;
use crate::joining::seed::QUOTED;
use crate::public_types::JoinError;
use crate::supervisor::{CatchPanic, lock};

/// The share of a join's time for name resolution, so that there is time left to name the one that has failed.
const RESOLVING: f64 = 0.75;

pub(crate) async fn look_up(node: &JoiningNode, host: &str, port: u16) -> Result<Vec<SocketAddr>, JoinError> {
    let limit = node.config.join_timeout.mul_f64(RESOLVING);
    // The resolver may be the application's code, and panic.
    let answer = async { node.resolver.resolve(host, port).await };
    let found = timeout(limit, CatchPanic(Box::pin(answer))).await;
    let failed = |why: &dyn std::fmt::Display| {
        JoinError::Resolve(format!("{host}: {why}").chars().take(QUOTED + host.len()).collect())
    };
    let found = found
        .map_err(|_| failed(&format_args!("no answer within {limit:?}")))?
        .map_err(|panic| failed(&format_args!("the resolver panicked: {panic}")))?
        .map_err(|error| failed(&error))?;
    let mut addrs: Vec<_> = found.into_iter().map(canonical).filter(|addr| addr.port() != 0).collect();
    addrs.sort_unstable();
    addrs.dedup();
    if addrs.is_empty() {
        return Err(failed(&"it has no address"));
    }
    node.seeds().looked_up(host, port, &addrs);
    Ok(addrs)
}

/// The present address of a seed that could not be reached at `addr`, and the name of the member if only that one counts. A
/// host may have another address by now, and another cluster its old one. `None` if no seed is missing there any more.
pub(crate) async fn look_again(
    node: &JoiningNode,
    addr: SocketAddr,
) -> Result<Option<(SocketAddr, Option<Name>)>, JoinError> {
    let identity = node.seeds().meant(addr).cloned();
    let (host, port) = match identity {
        Some(SeedIdentity::Anybody) => return Ok(Some((addr, None))),
        Some(SeedIdentity::Member(name)) => return Ok(Some((addr, Some(name)))),
        Some(SeedIdentity::Host(host, port)) => (host, port),
        None => return Ok(None),
    };
    let mut addrs = look_up(node, &host, port).await?;
    let view = node.view.borrow().clone();
    let known: BTreeSet<_> = view.alive().map(|member| member.addr).collect();
    addrs.retain(|addr| *addr != view.local().addr && !known.contains(addr) && node.config.allows(addr.ip()));
    let mut shared_rng = lock(&node.shared_rng);
    Ok(addrs.choose(&mut *shared_rng).map(|addr| (*addr, None)))
}
