//! Decides whether a host may run actors: leases, fencing tokens, the permit and the watchdog.

pub(super) mod by_lease;
pub(super) mod lease;
pub(super) mod permit;
pub(super) mod presence;
pub(super) mod row;
pub(super) mod successors;
pub(super) mod token;
pub(super) mod watchdog;
