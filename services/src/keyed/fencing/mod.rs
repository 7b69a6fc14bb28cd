//! Decides whether a host may run actors: leases, fencing tokens, the permit and the watchdog.

pub(super) mod lease;
pub(super) mod permit;
pub(super) mod presence;
pub(super) mod row;
pub(super) mod token;
pub(super) mod watchdog;
