//! Resolves seeds that are given as host names. Names are resolved during a join, and again later in case a
//! host has moved.

use std::fmt::Display;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};

use memberlist_protocol::internal::{SortedSet, lock};
use memberlist_protocol::membership::{Member, Name, canonical};
use memberlist_protocol::sync::reconnect::SeedIdentity;
use rand::seq::IndexedRandom;
use tokio::time::timeout;

use crate::context::actor_messages::JoinFailure;
use crate::joining::JoiningContext;
use crate::joining::resolve::NO_ADDRESS;
use crate::joining::seed::MAX_QUOTED_CHARS;
use crate::public_types::JoinError;
use crate::supervisor::CatchPanic;

/// The fraction of `join_timeout` that name resolution may use. The lookup must time out before the whole
/// join does, so that the error message can name the host that failed to resolve.
const RESOLVE_TIMEOUT_FRACTION: f64 = 0.75;

/// The address that Debian's `/etc/hosts` gives to the host's own name.
const DEBIAN_OWN_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// Returns the usable addresses of a seed's `host`, sorted and without duplicates. Also removes the host's outdated
/// addresses from the node's remembered seeds.
pub(crate) async fn look_up(
    node: &JoiningContext,
    host: &str,
    port: u16,
) -> Result<Vec<SocketAddr>, JoinFailure> {
    let resolved_addrs = call_resolver(node, host, port).await?;

    let local = node.core.view.borrow().local().clone();
    let mut addrs: Vec<_> = resolved_addrs
        .into_iter()
        .map(canonical)
        .filter(|addr| addr.port() != 0)
        .map(|addr| if is_own_alias(&local, host, addr) { local.addr } else { addr })
        .collect();
    addrs.sort_unstable();
    addrs.dedup();
    if addrs.is_empty() {
        return Err(resolve_error(host, &"no addresses found").into());
    }

    node.seeds().looked_up(host, port, &addrs);
    Ok(addrs)
}

/// Calls the node's resolver with a timeout. The resolver may be application code, so its panics are caught.
async fn call_resolver(node: &JoiningContext, host: &str, port: u16) -> Result<Vec<SocketAddr>, JoinFailure> {
    let time_limit = node.core.config.join_timeout.mul_f64(RESOLVE_TIMEOUT_FRACTION);
    let lookup = Box::pin(async { node.resolver.resolve(host, port).await });
    let response = timeout(time_limit, CatchPanic(lookup))
        .await
        .map_err(|_elapsed| resolve_error(host, &format_args!("timed out after {time_limit:?}")))?
        .map_err(|panic| resolve_error(host, &format_args!("the resolver panicked: {panic}")))?;

    response.map_err(|error| match error.kind() {
        ErrorKind::NotFound => JoinFailure { error: resolve_error(host, &NO_ADDRESS), is_absent: true },
        _ => resolve_error(host, &error).into(),
    })
}

fn resolve_error(host: &str, reason: &dyn Display) -> JoinError {
    let message = format!("{host}: {reason}");
    let max_chars = MAX_QUOTED_CHARS + host.len();
    JoinError::Resolve(message.chars().take(max_chars).collect())
}

/// Returns whether `addr` stands for this node, because `/etc/hosts` maps the host's own name to loopback.
///
/// Loopback alone is not enough. Any other name with such an address may lead to a proxy, or be the same mistake on
/// every replica.
fn is_own_alias(local: &Member, host: &str, addr: SocketAddr) -> bool {
    let is_loopback_alias =
        addr.ip().is_loopback() && !local.addr.ip().is_loopback() && addr.port() == local.addr.port();
    if !is_loopback_alias {
        return false;
    }
    addr.ip() == DEBIAN_OWN_IP || first_label(host) == first_label(local.name())
}

/// Returns the part of a DNS name before the first dot, in lower case.
fn first_label(name: &str) -> String {
    name.split('.').next().unwrap_or(name).to_ascii_lowercase()
}

/// Returns the address at which to retry a seed that was unreachable at `addr`. If the seed came from the
/// rejoin file, also returns the name of the member that is expected at that address.
///
/// If the seed is a host name, this function resolves the name again. The host may have moved, and another
/// cluster may be using its old address.
///
/// Returns `None` if `addr` is not a seed. Also returns `None` if the host has no usable address. An address
/// is unusable if it is disallowed, or if a current member has it.
pub(crate) async fn resolve_seed_again(
    node: &JoiningContext,
    addr: SocketAddr,
) -> Result<Option<(SocketAddr, Option<Name>)>, JoinFailure> {
    // The identity tells how the seed at `addr` was given: as an address, as a former member, or as a host name.
    let identity = node.seeds().meant(addr).cloned();
    let (host, port) = match identity {
        Some(SeedIdentity::Anybody) => return Ok(Some((addr, None))),
        Some(SeedIdentity::Member(name)) => return Ok(Some((addr, Some(name)))),
        Some(SeedIdentity::Host(host, port)) => (host, port),
        None => return Ok(None),
    };

    let mut addrs = look_up(node, &host, port).await?;
    let view = node.core.view();
    let member_addrs: SortedSet<_> = view.alive().map(|member| member.addr).collect();
    addrs.retain(|addr| {
        let is_taken = *addr == view.local().addr || member_addrs.contains(addr);
        !is_taken && node.core.config.allows(addr.ip())
    });

    let mut shared_rng = lock(&node.core.shared_rng);
    let Some(new_addr) = addrs.choose(&mut *shared_rng) else { return Ok(None) };
    Ok(Some((*new_addr, None)))
}
