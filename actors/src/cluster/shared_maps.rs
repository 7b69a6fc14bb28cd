//! Methods that open shared maps, sets, cells and counters. The returned handles are typed views of local
//! copies, which the `Replicator` actor keeps in sync with other nodes.

use actix::{Addr, Recipient};
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::schema::description::Description;

use crate::cluster::Cluster;
use crate::cluster::checked_open::open_with_check;
use crate::cluster::registration::Registration;
use crate::maps::handles::{Shareable, SharedCell, SharedCounter, SharedMap, SharedSet, encoding};
use crate::maps::local_map::MapOptions;
use crate::maps::replicator::Replicator;
use crate::maps::replicator::peer_call::PeerCall;
use crate::maps::wire;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::readiness::ReadinessCheck;
use crate::public_types::{Replay, SendError, ShareError, Stopped};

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
    /// shortens the wait to one second. The wait to found a cluster adds up to 30 s, and loading the map's file adds
    /// its own time.
    ///
    /// If the replica has not been ready yet, it stays unready until the map is synced, or until no peer is ready. A
    /// release that cannot hold the entries therefore does not replace the replicas that have them.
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
    /// let options = MapOptions::new().ttl(Duration::from_secs(1800));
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
    /// - [`ShareError::Name`] if the name is empty or too long.
    /// - [`ShareError::TooMany`] if too many shared values are open.
    /// - [`ShareError::Taken`] if the name is open on this node with different types.
    /// - [`ShareError::Send`] if the node has stopped, or uses HashiCorp's wire protocol.
    pub async fn shared_map_with<K: Shareable, V: Shareable>(
        &self,
        name: &str,
        mut options: MapOptions,
    ) -> Result<SharedMap<K, V>, ShareError> {
        options.check()?;
        if encoding::names_unordered_collection::<K>() {
            return Err(ShareError::UnorderedKey(std::any::type_name::<K>()));
        }

        // Remove the readiness check from the options, because all calls that open one map must have equal options.
        let mode = std::mem::take(&mut options.check_mode);
        let open = self.open_map(name, options);

        // Keep the replica unready until the map is open and synced.
        let description = format!("the shared value {name:?}");
        let build_check = |map: &SharedMap<K, V>| {
            let local_map = map.local_map().clone();
            ReadinessCheck::new(&description, move || !local_map.awaits_sync())
        };
        open_with_check(self, mode, &description, Box::pin(open), build_check).await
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
        self.shared_map_with(name, options).await.map(|map| SharedSet { map })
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
        self.shared_map_with(name, options).await.map(|map| SharedCell { map })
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
        let map = self.shared_map_with(name, options).await?;
        SharedCounter::new(map)
    }

    async fn open_map<K: Shareable, V: Shareable>(
        &self,
        name: &str,
        options: MapOptions,
    ) -> Result<SharedMap<K, V>, ShareError> {
        let node = self.node();
        // Replication needs typed messages such as `Greet`, so this fails with HashiCorp's wire protocol.
        node.shared.check_kind(wire::Greet::KIND)?;
        self.register_replicator().map_err(|_| SendError::Stopped)?;

        // A schema describes two types. For a map, these are the key and the value.
        let types = Description::of::<K, V>("").without_json_fields();
        node.local_maps.open(name, types, options).await.map(SharedMap::new)
    }

    /// Registers the `Replicator` actor when the first map is opened, so that a node without maps has no replication
    /// overhead. Later calls do nothing.
    fn register_replicator(&self) -> Result<(), Stopped> {
        let node = self.node();
        // The lock is held to the end, so that a concurrent call waits until the actor is registered.
        let mut unregistered = lock(&node.replicator);
        let Some(replicator) = unregistered.take() else { return Ok(()) };
        for registration in replicator_registrations(replicator) {
            node.register(registration)?.detach();
        }
        Ok(())
    }
}

/// Returns the handlers and subscriptions that the `Replicator` actor needs. The actor receives each message type of
/// its peers as one variant of [`PeerCall`].
fn replicator_registrations(replicator: Addr<Replicator>) -> [Registration; 12] {
    let actor = replicator.clone().recipient();
    [
        without_sender(&actor, PeerCall::Greet),
        without_sender(&actor, PeerCall::Fetch),
        without_sender(&actor, PeerCall::Push),
        without_sender(&actor, PeerCall::Confirm),
        without_sender(&actor, PeerCall::GetLimits),
        without_sender(&actor, PeerCall::Compare),
        without_sender(&actor, PeerCall::FetchKept),
        without_sender(&actor, PeerCall::LookUp),
        with_sender(&actor, PeerCall::Announce),
        with_sender(&actor, PeerCall::Changes),
        Registration::events(replicator.clone().recipient(), Replay::None),
        Registration::share(replicator).of_library(),
    ]
}

// `Registration::variant` takes a function of the sender. That function returns the conversion of a message into a
// `PeerCall`, or `None` to refuse the sender.

fn without_sender<M: PeerMessage>(actor: &Recipient<PeerCall>, variant: fn(M) -> PeerCall) -> Registration {
    Registration::variant(actor.clone(), move |_sender| Some(variant))
}

/// The handler refuses a message whose sender is unknown.
fn with_sender<M: PeerMessage>(
    actor: &Recipient<PeerCall>,
    variant: fn(NodeId, M) -> PeerCall,
) -> Registration {
    Registration::variant(actor.clone(), move |sender| {
        let sender = sender?.clone();
        Some(move |message| variant(sender, message))
    })
}
