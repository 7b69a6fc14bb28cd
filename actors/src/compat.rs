//! Names from earlier releases, kept for compatibility.

// `cargo semver-checks` checks hidden names only if they are deprecated. On a re-export, `#[deprecated]`
// causes no warning for users.
#[doc(hidden)]
#[deprecated]
pub use crate::{
    AccusationOutcome as Outcome, BroadcastSent as Spread, EncryptionMode as Sealing,
    MemberAccusations as Why, Sparse as Rare,
};

#[cfg(feature = "testing")]
mod testing {
    use std::net::SocketAddr;

    use crate::network::faulty::{Faults, NoSuchPeer, Way, Whom};
    use crate::network::memory::MemoryNetwork;

    impl Faults {
        /// The earlier name of [`heal`](Self::heal).
        #[doc(hidden)]
        pub fn mend<W: Whom + ?Sized>(&self, who: &W) -> Result<(), NoSuchPeer> {
            self.heal(who)
        }
    }

    impl Way {
        /// The earlier name of [`heal`](Self::heal).
        #[doc(hidden)]
        pub fn mend(&self) -> &Self {
            self.heal()
        }
    }

    impl MemoryNetwork {
        /// The earlier name of [`heal_link`](Self::heal_link).
        #[doc(hidden)]
        pub fn mend(&self, from: SocketAddr, to: SocketAddr) {
            self.heal_link(from, to);
        }

        /// The earlier name of [`continue_process`](Self::continue_process).
        #[doc(hidden)]
        pub fn go_on(&self, addr: SocketAddr) {
            self.continue_process(addr);
        }
    }
}
