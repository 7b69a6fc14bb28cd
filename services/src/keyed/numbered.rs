//! The handle for actors and jobs whose owners a register names.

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
use crate::inner::Inner;
use crate::register::Register;
use crate::services::Services;

/// The length of a lease by default, and the shortest one.
const LEASE: Duration = Duration::from_secs(5);
const MIN_LEASE: Duration = Duration::from_millis(500);

/// Keyed actors and jobs of which there is one at a time, whatever the network does:
/// [`Services::numbered`].
///
/// A [`Register`] says which nodes own which keys. A node that cannot read it stops its actors before
/// others start theirs. What an actor has sent off by then cannot be called back, and no clock runs in
/// a virtual machine that is paused as a whole: so each gets a [`Term`], by which storage refuses the
/// writes of an older one.
#[derive(Clone)]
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
    /// The same registry, for keyed actors and jobs whose owners are named by a register. All hosts of
    /// a name need the same register, and no other cluster may use that name in it.
    pub fn numbered(&self, register: impl Register) -> Numbered {
        Numbered {
            inner: self.inner.clone(),
            numbering: Numbering { register: Rc::new(register), lease: LEASE },
        }
    }
}

impl Numbered {
    /// Sets how long a node works on after it has last read the register: five seconds by default, and
    /// between half a second and a day. All actors stop if the register is away for more than half of
    /// it. The keys of a node that has crashed wait for the longest lease of any host, and three times
    /// as long if most hosts have crashed and none comes back under its name.
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        let lease = lease.clamp(MIN_LEASE, MAX_LEASE);
        // The other nodes learn it in milliseconds.
        self.numbering.lease = Duration::from_millis(lease.as_millis() as u64);
        self
    }

    /// [`Services::keyed`] for actors that get a [`Term`]. `start` should raise the fence of its key in
    /// storage to that term, and read in the same statement or after it: a read before might miss the
    /// last write of the former actor.
    pub fn keyed<A: Actor<Context = Context<A>>>(
        &self,
        name: &str,
        start: impl AsyncFn(Key, Term) -> Result<A, Box<dyn Error>> + 'static,
    ) -> KeyedBuilder<A> {
        let start = Rc::new(start);
        let start: Start<A> = Box::new(move |key, term| {
            let start = start.clone();
            Box::pin(async move { start(key, term.ok_or("it has no term")?).await })
        });
        KeyedBuilder::new(&self.inner, name, Some(self.numbering.clone()), start)
    }
}
