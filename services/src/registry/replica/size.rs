//! The size of registry entries, and the capacity that is reserved for those that an application needs most.

use std::ops::{AddAssign, SubAssign};

use crate::registry::entry::{LIBRARY_KINDS, Record, Role};

/// Claims may always use this fraction of the limit, and so may the library's own entries.
const RESERVE_DIVISOR: usize = 8;

/// The size of some entries, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    pub(super) total: usize,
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

    /// Returns whether another entry of the size `more` fits into its reserve, however large the total is.
    pub(super) fn has_reserve_for(self, more: Self, limit: usize) -> bool {
        let fits = |used: usize, more: usize| more > 0 && used + more <= limit / RESERVE_DIVISOR;
        fits(self.claims, more.claims) || fits(self.library, more.library)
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
