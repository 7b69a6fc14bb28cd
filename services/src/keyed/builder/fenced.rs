//! The handle for keyed actors, singletons and scheduled jobs with fenced placement.

use std::error::Error;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context};

use super::KeyedBuilder;
use crate::keyed::activation::actor::Start;
use crate::keyed::fencing::row::Fencing;
use crate::keyed::fencing::token::FencingToken;
use crate::keyed::key::ActorKey;
use crate::lease_store::LeaseStore;
use crate::placement::versions::MAX_LEASE;
use crate::registry::shared::Registry;
use crate::services::Services;

const DEFAULT_LEASE: Duration = Duration::from_secs(5);

/// The shortest lease that can be configured.
const MIN_LEASE: Duration = Duration::from_millis(500);

/// A handle for fenced placement. Create it with [`Services::fenced`].
///
/// Fenced placement runs at most one actor per key, and at most one instance of a singleton or a scheduled
/// job. This holds even during a partition.
///
/// A [`LeaseStore`] records which nodes own which keys. A node that cannot read the lease store stops its
/// actors before other nodes start their successors.
///
/// A lease alone cannot prevent stale writes: a write may already be in flight, and no clock runs in a paused
/// virtual machine. Each actor, singleton and job therefore receives a [`FencingToken`]. Your storage
/// can use the token to reject the writes of a predecessor.
#[derive(Clone)]
#[doc(alias = "fenced placement")]
pub struct Fenced {
    pub(crate) registry: Arc<Registry>,
    pub(crate) fencing: Fencing,
}

impl fmt::Debug for Fenced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fenced").field("lease", &self.fencing.lease).finish_non_exhaustive()
    }
}

impl Services {
    /// Returns a handle for keyed actors, singletons and scheduled jobs with fenced, lease-based placement.
    ///
    /// This is the usual choice when two concurrent owners would corrupt data. All hosts of a name must use
    /// the same lease store, and no other cluster may use that name in the lease store.
    #[doc(alias = "fencing", alias = "numbered")]
    pub fn fenced(&self, lease_store: impl LeaseStore) -> Fenced {
        Fenced { registry: self.registry.clone(), fencing: Fencing::new(lease_store, DEFAULT_LEASE) }
    }
}

impl Fenced {
    /// Sets the lease duration, which is how long a node keeps running actors after its last successful read
    /// of the lease store.
    ///
    /// The default is five seconds, and the value is clamped to between half a second and one day.
    ///
    /// A lease is renewed when a third of it has passed, so an outage of the lease store for more than half
    /// of the lease can stop all actors. After a node crashes, its keys are unavailable for one lease
    /// duration. If the hosts have different leases, the longest applies. The outage is three times as long
    /// if most hosts have crashed and none restarts under the same name.
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        let lease = lease.clamp(MIN_LEASE, MAX_LEASE);
        // Round down, because offers carry the lease in milliseconds.
        self.fencing.lease = Duration::from_millis(lease.as_millis() as u64);
        self
    }

    /// Returns a builder for keyed actors with fenced placement.
    ///
    /// This works like [`Services::keyed`], but `start` also receives a [`FencingToken`]. `start` should
    /// raise the key's fencing token in storage to that token. It should load the actor's state in the same
    /// statement or afterwards, because an earlier read could miss the last write of the previous actor.
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist::prelude::*, actix_memberlist_services::prelude::*};
    /// # use {serde::{Deserialize, Serialize}, std::time::Duration};
    /// # #[derive(Message, PeerMessage, Serialize, Deserialize)]
    /// # #[rtype(result = "u64")]
    /// # struct Balance;
    /// # impl Actor for Account { type Context = Context<Self>; }
    /// # impl Handler<Balance> for Account {
    /// #     type Result = u64;
    /// #     fn handle(&mut self, _: Balance, _: &mut Context<Self>) -> u64 { self.balance }
    /// # }
    /// # async fn raise_token_and_load(_: &str, _: i64) -> std::io::Result<u64> { Ok(0) }
    /// struct Account {
    ///     /// Every write to storage includes this token.
    ///     token: FencingToken,
    ///     balance: u64,
    /// }
    ///
    /// # async fn example(services: Services, lease_store: MemoryLeaseStore) -> Result<(), Box<dyn std::error::Error>> {
    /// let accounts = services
    ///     .fenced(lease_store)
    ///     .keyed("account", async |key, token| {
    ///         let balance = raise_token_and_load(&key, token.into()).await?;
    ///         Ok(Account { token, balance })
    ///     })
    ///     .handles::<Balance>()
    ///     .start()?;
    /// let balance = accounts.at("ann").ask(&Balance, Duration::from_secs(10)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn keyed<A: Actor<Context = Context<A>>>(
        &self,
        name: &str,
        start: impl AsyncFn(ActorKey, FencingToken) -> Result<A, Box<dyn Error>> + 'static,
    ) -> KeyedBuilder<A> {
        let start = Rc::new(start);
        let start: Start<A> = Box::new(move |key, token| {
            let start = start.clone();
            Box::pin(async move {
                let token = token.ok_or("no fencing token was issued")?;
                start(key, token).await
            })
        });
        KeyedBuilder::new(&self.registry, name, Some(self.fencing.clone()), start)
    }
}
