//! Decides which node owns a key or a singleton. Keyed actors, fenced singletons and rate limiters share
//! these rules.
//!
//! Keys are grouped into *slots* (shards). A *host* runs the keyed actors of one name on one node.
//!
//! No central coordinator assigns keys. Each host publishes an offer in the registry, and slots are assigned
//! to the hosts by rendezvous hashing of their node names. If a request reaches the wrong host, that host
//! redirects the caller to the current owner.

pub(crate) mod hashing;
pub(crate) mod offers;
pub(crate) mod stores;
pub(crate) mod versions;
