//! The size of registry entries, and the capacity that is reserved for those that an application needs most.
//!
//! There are two reserves, which remain usable when other entries have filled the registry. One is for claims
//! (exclusive names), and one is for the library's own entries.

use std::ops::{AddAssign, SubAssign};

use crate::registry::entry::{LIBRARY_KINDS, Record, Role};

/// The size of each reserve is the registry's limit divided by this number.
const RESERVE_DIVISOR: usize = 8;

/// The size of some entries, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    pub(super) total: usize,
    /// The part for the application's claims.
    claims: usize,
    /// The part for the hosts of keyed actors, for singletons and jobs, and for other entries of the library.
    library: usize,
}

impl Size {
    pub(super) fn of(record: &Record) -> Self {
        let total = record.cost();
        match record.role {
            Role::Hub | Role::Claim(_) if LIBRARY_KINDS.contains(&&*record.kind) => {
                Self { total, claims: 0, library: total }
            }
            Role::Claim(_) => Self { total, claims: total, library: 0 },
            _ => Self { total, claims: 0, library: 0 },
        }
    }

    /// Returns whether an entry of the size `added` belongs to a reserve and fits into it, however large the total is.
    pub(super) fn has_reserve_for(self, added: Self, limit: usize) -> bool {
        let reserve = limit / RESERVE_DIVISOR;
        let fits_claim_reserve = added.claims > 0 && self.claims + added.claims <= reserve;
        let fits_library_reserve = added.library > 0 && self.library + added.library <= reserve;
        fits_claim_reserve || fits_library_reserve
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.total += other.total;
        self.claims += other.claims;
        self.library += other.library;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Self) {
        self.total -= other.total;
        self.claims -= other.claims;
        self.library -= other.library;
    }
}
