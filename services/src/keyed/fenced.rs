//! The handle for keyed actors and jobs with fenced placement.

use std::error::Error;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context};

use super::actor::Start;
use super::builder::KeyedBuilder;
use super::key::{Key, Term};
use super::placement::MAX_LEASE;
use super::row::Numbering;
use crate::lease_store::Register;
use crate::registry::inner::Inner;
use crate::services::Services;

/// The default lease duration. `MIN_LEASE` is the shortest lease that can be configured.
const DEFAULT_LEASE: Duration = Duration::from_secs(5);
const MIN_LEASE: Duration = Duration::from_millis(500);

/// A handle for fenced placement. Create it with [`Services::numbered`].
///
/// Fenced placement runs at most one actor per key, and at most one instance of a job. This holds even during
/// a partition.
///
/// A [`Register`] records which nodes own which keys. A node that cannot read the register stops its actors
/// before other nodes start their successors.
///
/// A lease alone cannot prevent stale writes: a write may already be in flight, and no clock runs in a paused
/// virtual machine. Each actor and job therefore receives a fencing token, a [`Term`]. Your storage can use
/// the token to reject the writes of a predecessor.
#[derive(Clone)]
#[doc(alias = "fenced placement")]
pub struct Numbered {
    pub(crate) inner: Arc<Inner>,
    pub(crate) numbering: Numbering,
}

impl fmt::Debug for Numbered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Numbered").field("lease", &self.numbering.lease).finish_non_exhaustive()
    }
}

impl Services {
    /// Returns a handle for keyed actors and jobs with fenced, lease-based placement.
    ///
    /// This is the usual choice when two concurrent owners would corrupt data. All hosts of a name must use
    /// the same register, and no other cluster may use that name in the register.
    #[doc(alias = "fencing", alias = "fenced placement")]
    pub fn numbered(&self, register: impl Register) -> Numbered {
        Numbered {
            inner: self.inner.clone(),
            numbering: Numbering { register: Rc::new(register), lease: DEFAULT_LEASE },
        }
    }
}

impl Numbered {
    /// Sets the lease duration, which is how long a node keeps running actors after its last successful read
    /// of the register.
    ///
    /// The default is five seconds, and the value is clamped to between half a second and one day.
    ///
    /// All actors stop if the register is unavailable for more than half of the lease. After a node crashes,
    /// its keys are unavailable for one lease duration. If the hosts have different leases, the longest
    /// applies. The outage is three times as long if most hosts have crashed and none restarts under the same
    /// name.
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        let lease = lease.clamp(MIN_LEASE, MAX_LEASE);
        // Round down, because offers carry the lease in milliseconds.
        self.numbering.lease = Duration::from_millis(lease.as_millis() as u64);
        self
    }

    /// Returns a builder for keyed actors with fenced placement.
    ///
    /// This works like [`Services::keyed`], but `start` also receives a [`Term`]. `start` should raise the
    /// key's fencing token in storage to that term. It should load the actor's state in the same statement or
    /// afterwards, because an earlier read could miss the last write of the previous actor.
    pub fn keyed<A: Actor<Context = Context<A>>>(
        &self,
        name: &str,
        start: impl AsyncFn(Key, Term) -> Result<A, Box<dyn Error>> + 'static,
    ) -> KeyedBuilder<A> {
        let start = Rc::new(start);
        let start: Start<A> = Box::new(move |key, term| {
            let start = start.clone();
            Box::pin(async move { start(key, term.ok_or("no fencing token was issued")?).await })
        });
        KeyedBuilder::new(&self.inner, name, Some(self.numbering.clone()), start)
    }
}
