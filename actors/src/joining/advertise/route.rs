//! Makes an automatically chosen address follow the route to the node's first peer.
//!
//! The default route is only a guess, because peers may share another network. Until the address is
//! *settled*, each push/pull first switches to the source address of the route to its peer, so that the peer
//! does not receive the guess. The first push/pull that succeeds settles the address. From then on, only
//! [`watch`](super::watch) changes the address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::membership::canonical;
use tokio::sync::{Mutex, MutexGuard, oneshot};
use tokio::time::sleep;

use super::{AddressChoice, is_covered_by_wildcard, is_routable};
use crate::context::actor_messages::{OwnUpdate, ToState};
use crate::joining::JoiningContext;
use crate::network::Network;
use crate::runtime::{Core, LogLine, log};

/// The delay before dialling a seed that would change the address. If seeds are reachable over several
/// networks, the delay makes the node keep its address, so that the result does not depend on a race.
const OTHER_ROUTE_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of members whose routes are looked up to find out whether the address is already in use.
const MAX_CHECKED_MEMBERS: usize = 8;

/// The advertised address of a node that is bound to a wildcard address and has no configured address.
pub(crate) struct AutoAddress {
    pub(super) network: Arc<dyn Network>,
    /// The wildcard address that the node is bound to.
    pub(super) bind: IpAddr,
    /// The address that was logged at startup.
    initial_ip: IpAddr,
    /// Locked until the member record has been updated, so that `choice` always matches that record.
    pub(super) state: Mutex<AddressState>,
}

pub(super) struct AddressState {
    pub(super) choice: AddressChoice,
    is_settled: bool,
    has_warned_of_ipv6: bool,
}

/// The address that suits the peer of a push/pull in flight. Pass it to [`settle`] if the push/pull succeeds.
pub(crate) struct Route(AddressChoice);

impl AutoAddress {
    pub(crate) fn new(network: Arc<dyn Network>, bind: SocketAddr, choice: AddressChoice) -> Self {
        let initial_ip = choice.ip;
        let state = AddressState { choice, is_settled: false, has_warned_of_ipv6: false };
        Self { network, bind: canonical(bind).ip(), initial_ip, state: Mutex::new(state) }
    }

    /// Returns the source address of the route to `peer`, unless other hosts cannot use that address.
    pub(super) fn route_source(&self, peer: IpAddr) -> Option<IpAddr> {
        let source = self.network.source_address(peer.to_canonical())?.to_canonical();
        is_routable(source).then_some(source)
    }

    /// Returns whether the route to a member on another host, other than `peer`, uses the current address.
    fn is_in_use(&self, core: &Core, peer: SocketAddr) -> bool {
        let view = core.view();
        let local_ip = view.local().addr.ip();
        view.alive()
            .filter(|member| member.addr.ip() != local_ip && member.addr != peer)
            .take(MAX_CHECKED_MEMBERS)
            .any(|member| self.route_source(member.addr.ip()) == Some(local_ip))
    }
}

impl AddressState {
    /// Advertises the address of `choice`. Returns false if the node has left or is overloaded.
    pub(super) async fn switch(&mut self, node: &JoiningContext, choice: AddressChoice) -> bool {
        let local_ip = node.core.view.borrow().local().addr.ip();
        if choice.ip != local_ip {
            let is_updated = update_member_record(node, choice.ip).await;
            if !is_updated {
                return false;
            }
        }
        self.choice = choice;
        true
    }
}

/// Changes the address in this node's member record to `ip`. Returns true on success.
async fn update_member_record(node: &JoiningContext, ip: IpAddr) -> bool {
    let (responder, response) = oneshot::channel();
    let update = Box::new(OwnUpdate { ip: Some(ip), ..OwnUpdate::default() });
    if node.shared.mailboxes.state.command(ToState::Update { update, responder }).is_err() {
        return false;
    }
    matches!(response.await, Ok(Ok(())))
}

/// Locks the node's address. Returns `None` if the address is configured or settled.
async fn lock_unsettled(node: &JoiningContext) -> Option<(&AutoAddress, MutexGuard<'_, AddressState>)> {
    let address = node.address.as_ref()?;
    let state = address.state.lock().await;
    if state.is_settled { None } else { Some((address, state)) }
}

/// Waits briefly if the route to `seed` does not use the current address.
pub(crate) async fn delay_other_route(node: &JoiningContext, seed: SocketAddr) {
    let Some((address, state)) = lock_unsettled(node).await else { return };
    let uses_other_address = address.route_source(seed.ip()).is_some_and(|source| source != state.choice.ip);
    drop(state);

    if uses_other_address {
        sleep(OTHER_ROUTE_DELAY).await;
    }
}

/// Switches to the source address of the route to `peer`, unless the address is settled. Returns `None` if
/// the route is no evidence of how other hosts reach this node.
///
/// `is_seed` is true if this node joins `peer`. Only a seed overrides an address that members already use.
pub(crate) async fn follow(node: &JoiningContext, peer: SocketAddr, is_seed: bool) -> Option<Route> {
    let (address, mut state) = lock_unsettled(node).await?;
    let peer = canonical(peer);
    let local_addr = node.core.view.borrow().local().addr;
    let source = address.route_source(peer.ip())?;

    // The route to an address of this host has that same address as its source. Such a peer counts only if it is
    // another node, and uses another of the host's addresses.
    let is_on_this_host = source == peer.ip();
    let is_this_node = is_on_this_host && peer.port() == local_addr.port();
    let shares_address = is_on_this_host && source == local_addr.ip();
    if is_this_node || shares_address {
        return None;
    }

    let is_usable = is_covered_by_wildcard(source, address.bind) && node.core.config.allows(source);
    if !is_usable {
        return None;
    }

    let changes_address = source != local_addr.ip();
    if changes_address && !is_seed && address.is_in_use(&node.core, peer) {
        return None;
    }

    let choice = state.choice.towards(peer.ip(), source, || address.network.host())?;
    let has_switched = state.switch(node, choice.clone()).await;
    has_switched.then_some(Route(choice))
}

/// Like [`follow`], for an admitted peer that advertises `advertised` and has connected from `connected_from`.
pub(crate) async fn follow_caller(
    node: &JoiningContext,
    advertised: SocketAddr,
    connected_from: SocketAddr,
) -> Option<Route> {
    let (address, state) = lock_unsettled(node).await?;
    // `follow` takes the lock again.
    drop(state);

    // A peer that connects over one network and advertises another may have chosen the wrong address itself.
    let connection_source = address.route_source(connected_from.ip());
    let is_consistent =
        connection_source.is_none() || connection_source == address.route_source(advertised.ip());
    if !is_consistent || !node.core.config.allows(advertised.ip()) {
        return None;
    }

    let is_seed = false;
    follow(node, advertised, is_seed).await
}

/// Makes the address of a successful push/pull final, unless another push/pull has succeeded earlier.
pub(crate) async fn settle(node: &JoiningContext, route: Option<Route>) {
    let Some(Route(choice)) = route else { return };
    let Some((address, mut state)) = lock_unsettled(node).await else { return };

    // Switch again, because a concurrent push/pull over another network may have changed the address in the meantime.
    // If that fails, a later push/pull settles the address.
    let has_switched = state.switch(node, choice).await;
    state.is_settled = has_switched;

    let choice = &state.choice;
    if state.is_settled && choice.ip != address.initial_ip {
        log!(
            node.core, LogLine::Address, info, addr = %choice.ip, before = %address.initial_ip,
            "advertised address changed; using {choice}"
        );
    }
}

/// Warns once if the node listens only on IPv4, but has joined `seed` over IPv6 and no seed over IPv4.
pub(crate) async fn warn_of_ipv6_seed(node: &JoiningContext, seed: SocketAddr) {
    let Some((address, mut state)) = lock_unsettled(node).await else { return };
    let has_version_mismatch =
        address.bind.is_ipv4() && address.route_source(seed.ip()).is_some_and(|source| source.is_ipv6());
    if has_version_mismatch && !state.has_warned_of_ipv6 {
        state.has_warned_of_ipv6 = true;
        tracing::warn!(
            %seed, addr = %state.choice.ip,
            "joined a seed over IPv6, but this node is bound to 0.0.0.0 and listens only on IPv4; \
                bind to [::] if peers cannot reach it over IPv4"
        );
    }
}
