//! Methods that open shared maps, sets, cells and counters. The returned handles are typed views of local
//! replicas, which the `Replicator` actor keeps in sync with other nodes.

use actix::{Addr, Recipient};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::schema::Schema;

use crate::cluster::Cluster;
use crate::cluster::checked_open::open_with_check;
use crate::cluster::registration::Registration;
use crate::maps::handles::{Shareable, SharedCell, SharedCounter, SharedMap, SharedSet, encoding};
use crate::maps::replicator::peer_call::PeerCall;
use crate::maps::replicator::{MapOptions, Replicator, wire};
use crate::public_types::message_type::shape;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::readiness::ReadinessCheck;
use crate::public_types::{Replay, SendError, ShareError};

impl Cluster {
    /// Opens the replicated map called `name`. This is the usual way to share state between nodes.
    ///
    /// Every node that opens the map is a *holder*, and keeps a full copy. Open maps at startup, because a
    /// node accepts handoffs only for maps that it has open.
    ///
    /// This method waits until the node has joined the cluster and has received the entries of the other
    /// holders. If that takes more than ten seconds, apart from the wait to found a new cluster,
    /// the map opens with the entries received so far, and
    /// [`sync_state`](SharedMap::sync_state) is `Unsynced`. A [graceful shutdown](crate::GracefulShutdown)
    /// shortens the wait to one second.
    ///
    /// Give every replica the same seeds, including the first replica. If a node's only seed is the node
    /// itself, opening a value waits until three seconds after startup. This delay gives existing peers time
    /// to find the node if it has just restarted. A node without any seeds assumes that it is the first node
    /// of the cluster.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use actix_memberlist::{Cluster, MapOptions, ShareError};
    /// # async fn example(node: Cluster) -> Result<(), ShareError> {
    /// let options = MapOptions::new().ttl(Duration::from_secs(1800)).with_readiness_check();
    /// let sessions = node.shared_map_with::<String, u64>("sessions", options).await?;
    /// sessions.insert("token".into(), 42)?;
    /// assert_eq!(sessions.get("token"), Some(42));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`ShareError::OtherTypes`] if the map's holders have incompatible types.
    /// - [`ShareError::File`] if the map's file is damaged, locked or not writable, or does not belong to
    ///   this map. A full disk is not an error here, but [`flush`](SharedMap::flush) reports it.
    /// - [`ShareError::Options`] if the options are invalid, or differ from an earlier call on this node.
    /// - [`ShareError::UnorderedKey`] if `K` is a `HashMap` or a `HashSet`.
    /// - Any error of [`shared_map`](Self::shared_map).
    pub async fn shared_map_with<K: Shareable, V: Shareable>(
        &self,
        name: &str,
        mut options: MapOptions,
    ) -> Result<SharedMap<K, V>, ShareError> {
        options.check()?;
        if encoding::names_unordered_collection::<K>() {
            return Err(ShareError::UnorderedKey(std::any::type_name::<K>()));
        }

        // The check belongs to this call, so calls with and without it can open the same map.
        let has_check = std::mem::take(&mut options.has_readiness_check);
        let open = self.open_map(name, Some(options));
        if !has_check {
            return open.await;
        }

        let description = format!("the shared value {name:?}");
        let check = |map: &SharedMap<K, V>| {
            let replica = map.replica().clone();
            ReadinessCheck::new(&description, move || !replica.awaits_sync())
        };
        open_with_check(self, &description, Box::pin(open), check).await
    }

    /// Opens the replicated set called `name`. See [`shared_map_with`](Self::shared_map_with) for the initial
    /// sync.
    ///
    /// # Errors
    /// Returns the same errors as [`shared_map_with`](Self::shared_map_with).
    pub async fn shared_set_with<T: Shareable>(
        &self,
        name: &str,
        options: MapOptions,
    ) -> Result<SharedSet<T>, ShareError> {
        self.shared_map_with(name, options).await.map(SharedSet)
    }

    /// Opens the replicated single value called `name`. See [`shared_map_with`](Self::shared_map_with) for
    /// the initial sync.
    ///
    /// # Errors
    /// Returns the same errors as [`shared_map_with`](Self::shared_map_with).
    pub async fn shared_cell_with<T: Shareable>(
        &self,
        name: &str,
        options: MapOptions,
    ) -> Result<SharedCell<T>, ShareError> {
        self.shared_map_with(name, options).await.map(SharedCell)
    }

    /// Opens the replicated counter called `name`. See [`shared_map_with`](Self::shared_map_with) for the
    /// initial sync.
    ///
    /// # Errors
    /// Returns the same errors as [`shared_map_with`](Self::shared_map_with), or [`ShareError::Options`] if
    /// the options include a TTL.
    pub async fn shared_counter_with(
        &self,
        name: &str,
        options: MapOptions,
    ) -> Result<SharedCounter, ShareError> {
        SharedCounter::check_options(&options)?;
        SharedCounter::new(self.shared_map_with(name, options).await?)
    }

    /// Opens a replicated map without options. If the map is already open on this node, returns that map with
    /// its existing options.
    ///
    /// Use this in tests, or to get another handle to an open map. Otherwise, use
    /// [`shared_map_with`](Self::shared_map_with). Values opened without options share one size limit,
    /// [`Config::max_shared_state`](crate::Config::max_shared_state). If another node has such a value open
    /// with incompatible types, this node only logs a warning.
    ///
    /// `max_shared_state` is 8 MiB by default. The size of an entry is the size of its key and value, plus 16
    /// bytes. Writes from peers are accepted up to twice the limit.
    ///
    /// # Errors
    /// - [`ShareError::Name`] if the name is empty or too long.
    /// - [`ShareError::TooMany`] if too many shared values are open.
    /// - [`ShareError::Taken`] if the name is open on this node with different types.
    /// - [`ShareError::Send`] if the node has stopped, or uses HashiCorp's wire protocol.
    pub async fn shared_map<K: Shareable, V: Shareable>(
        &self,
        name: &str,
    ) -> Result<SharedMap<K, V>, ShareError> {
        self.open_map(name, None).await
    }

    /// Opens a replicated set without options; see [`shared_map`](Self::shared_map).
    ///
    /// Use this in tests, and [`shared_set_with`](Self::shared_set_with) in a service.
    ///
    /// # Errors
    /// Returns the same errors as [`shared_map`](Self::shared_map).
    pub async fn shared_set<T: Shareable>(&self, name: &str) -> Result<SharedSet<T>, ShareError> {
        self.shared_map(name).await.map(SharedSet)
    }

    /// Opens a replicated single value without options; see [`shared_map`](Self::shared_map).
    ///
    /// Use this in tests, and [`shared_cell_with`](Self::shared_cell_with) in a service.
    ///
    /// # Errors
    /// Returns the same errors as [`shared_map`](Self::shared_map).
    pub async fn shared_cell<T: Shareable>(&self, name: &str) -> Result<SharedCell<T>, ShareError> {
        self.shared_map(name).await.map(SharedCell)
    }

    /// Opens a replicated counter without options; see [`shared_map`](Self::shared_map).
    ///
    /// Use this in tests, and [`shared_counter_with`](Self::shared_counter_with) in a service.
    ///
    /// # Errors
    /// Returns the same errors as [`shared_map`](Self::shared_map).
    pub async fn shared_counter(&self, name: &str) -> Result<SharedCounter, ShareError> {
        SharedCounter::new(self.shared_map(name).await?)
    }

    async fn open_map<K: Shareable, V: Shareable>(
        &self,
        name: &str,
        options: Option<MapOptions>,
    ) -> Result<SharedMap<K, V>, ShareError> {
        let node = self.node();
        node.shared.check_kind(wire::Greet::KIND)?;
        node.take_replicator(|replicator| {
            registrations(replicator)
                .into_iter()
                .try_for_each(|each| node.register(each).map(|each| each.detach()))
        })
        .transpose()
        .map_err(|_| SendError::Stopped)?;
        let types = Schema { name: "".into(), message: shape::<K>(), result: shape::<V>() };
        node.replicas.open(name, types, options).await.map(SharedMap::new)
    }
}

/// Returns the handler and subscriber registrations that the `Replicator` actor needs. The node registers
/// them only when the first map is opened. A node without maps therefore has no replication overhead.
fn registrations(replicator: Addr<Replicator>) -> [Registration; 14] {
    fn without_sender<M: PeerMessage>(to: &Recipient<PeerCall>, variant: fn(M) -> PeerCall) -> Registration {
        Registration::variant(to.clone(), move |_| Some(variant))
    }
    fn with_sender<M: PeerMessage>(
        to: &Recipient<PeerCall>,
        variant: fn(NodeId, M) -> PeerCall,
    ) -> Registration {
        Registration::variant(to.clone(), move |from| {
            let from = from?.clone();
            Some(move |msg| variant(from, msg))
        })
    }
    let to = replicator.clone().recipient();
    [
        without_sender(&to, PeerCall::Greet),
        without_sender(&to, PeerCall::Fetch),
        without_sender(&to, PeerCall::Push),
        without_sender(&to, PeerCall::Confirm),
        without_sender(&to, PeerCall::GetLimits),
        without_sender(&to, PeerCall::Compare),
        without_sender(&to, PeerCall::FetchKept),
        without_sender(&to, PeerCall::LookUp),
        with_sender(&to, PeerCall::Announce),
        with_sender(&to, PeerCall::Changes),
        Registration::variant(to.clone(), |from| {
            let from = from.cloned();
            Some(|pull| PeerCall::Pull(from, pull))
        }),
        with_sender(&to, PeerCall::HandOver),
        Registration::events(replicator.clone().recipient(), Replay::None),
        Registration::share(replicator),
    ]
}
