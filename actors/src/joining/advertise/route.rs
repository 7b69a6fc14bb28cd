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

use super::{AddressChoice, is_routable};
use crate::context::actor_messages::{OwnUpdate, ToState};
use crate::joining::JoiningNode;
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
    initial: IpAddr,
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
        let (bind, initial) = (canonical(bind).ip(), choice.ip);
        let state = Mutex::new(AddressState { choice, is_settled: false, has_warned_of_ipv6: false });
        Self { network, bind, initial, state }
    }

    /// Returns the source address of the route to `peer`, unless other hosts cannot use that address.
    pub(super) fn source(&self, peer: IpAddr) -> Option<IpAddr> {
        let source = self.network.source_address(peer.to_canonical())?.to_canonical();
        is_routable(source).then_some(source)
    }

    /// Returns whether the route to a member on another host, other than `peer`, uses the current address.
    fn is_in_use(&self, core: &Core, peer: SocketAddr) -> bool {
        let view = core.view.borrow().clone();
        let own = view.local().addr.ip();
        let others = view.alive().filter(|member| member.addr.ip() != own && member.addr != peer);
        others.take(MAX_CHECKED_MEMBERS).any(|member| self.source(member.addr.ip()) == Some(own))
    }
}

impl AddressState {
    /// Advertises the address of `choice`. Returns false if the node has left or is overloaded.
    pub(super) async fn switch(&mut self, node: &JoiningNode, choice: AddressChoice) -> bool {
        if choice.ip != node.core.view.borrow().local().addr.ip() {
            let (reply, answer) = oneshot::channel();
            let update = Box::new(OwnUpdate { ip: Some(choice.ip), ..OwnUpdate::default() });
            if node.shared.mailboxes.state.command(ToState::Update { update, reply }).is_err()
                || !matches!(answer.await, Ok(Ok(())))
            {
                return false;
            }
        }
        self.choice = choice;
        true
    }
}

/// Locks the node's address. Returns `None` if the address is configured or settled.
async fn unsettled(node: &JoiningNode) -> Option<(&AutoAddress, MutexGuard<'_, AddressState>)> {
    let address = node.address.as_ref()?;
    Some((address, address.state.lock().await)).filter(|(_, state)| !state.is_settled)
}

/// Waits briefly if the route to `seed` does not use the current address.
pub(crate) async fn delay_other_route(node: &JoiningNode, seed: SocketAddr) {
    let differs = unsettled(node)
        .await
        .is_some_and(|(address, state)| address.source(seed.ip()).is_some_and(|ip| ip != state.choice.ip));
    if differs {
        sleep(OTHER_ROUTE_DELAY).await;
    }
}

/// Switches to the source address of the route to `peer`, unless the address is settled. Returns `None` if
/// the route is no evidence of how other hosts reach this node.
///
/// `is_seed` is true if this node joins `peer`. Only a seed overrides an address that members already use.
pub(crate) async fn follow(node: &JoiningNode, peer: SocketAddr, is_seed: bool) -> Option<Route> {
    let (address, mut state) = unsettled(node).await?;
    let (peer, own) = (canonical(peer), node.core.view.borrow().local().addr);
    let ip = address.source(peer.ip())?;
    let can_listen = address.bind.is_ipv6() || ip.is_ipv4();
    // A peer on this host counts only if it is another node, and uses another of the host's addresses.
    let is_local = ip == peer.ip() && (peer.port() == own.port() || ip == own.ip());
    if !can_listen || is_local || !node.core.config.allows(ip) {
        return None;
    }
    if ip != own.ip() && !is_seed && address.is_in_use(&node.core, peer) {
        return None;
    }
    let choice = state.choice.towards(peer.ip(), ip, || address.network.host())?;
    state.switch(node, choice.clone()).await.then_some(Route(choice))
}

/// Like [`follow`], for an admitted peer that advertises `at` and has connected from `from`.
pub(crate) async fn follow_caller(node: &JoiningNode, at: SocketAddr, from: SocketAddr) -> Option<Route> {
    let (address, _) = unsettled(node).await?;
    // A peer that connects over one network and advertises another may have chosen the wrong address itself.
    let is_consistent = address.source(from.ip()).is_none_or(|ip| Some(ip) == address.source(at.ip()));
    if is_consistent && node.core.config.allows(at.ip()) { follow(node, at, false).await } else { None }
}

/// Makes the address of a successful push/pull final, unless another push/pull has succeeded earlier.
pub(crate) async fn settle(node: &JoiningNode, route: Option<Route>) {
    let Some(Route(choice)) = route else { return };
    let Some((address, mut state)) = unsettled(node).await else { return };
    // A concurrent push/pull over another network may have changed the address in the meantime.
    state.is_settled = state.switch(node, choice).await;
    let (choice, before) = (&state.choice, address.initial);
    if state.is_settled && choice.ip != before {
        let addr = choice.ip;
        log!(node.core, LogLine::Address, info, %addr, %before, "advertised address changed; using {choice}");
    }
}

/// Warns once if the node listens only on IPv4, but has joined `seed` over IPv6 and no seed over IPv4.
pub(crate) async fn warn_of_ipv6_seed(node: &JoiningNode, seed: SocketAddr) {
    let Some((address, mut state)) = unsettled(node).await else { return };
    let is_ipv6_only = address.bind.is_ipv4() && address.source(seed.ip()).is_some_and(|ip| ip.is_ipv6());
    if is_ipv6_only && !std::mem::replace(&mut state.has_warned_of_ipv6, true) {
        tracing::warn!(
            %seed, addr = %state.choice.ip,
            "joined a seed over IPv6, but this node is bound to 0.0.0.0 and listens only on IPv4; \
                bind to [::] if peers cannot reach it over IPv4"
        );
    }
}
