//! Decides which node owns a key or a singleton. Keyed actors, fenced singletons and rate limiters share
//! these rules.
//!
//! - A *slot* is a shard of keys.
//! - A *host* runs the keyed actors of one name, or a fenced singleton, on one node.
//! - An *offer* is the registry entry with which a host announces that it is ready to own slots.
//! - The *placement* assigns the slots to hosts.
//!
//! No central coordinator assigns keys. Each host publishes an offer, and slots are assigned to the hosts by rendezvous
//! hashing of their node names. If a request reaches the wrong host, that host redirects the caller to the current
//! owner.

pub(crate) mod hashing;
pub(crate) mod offers;
pub(crate) mod stores;
pub(crate) mod versions;
