//! State synchronization that repairs what gossip has missed: full and incremental push/pull, anti-entropy,
//! reconnection after a partition, and replicated maps.

pub mod anti_entropy;
pub mod differences;
pub mod lww_map;
pub mod map_file;
pub mod push_pull;
pub mod reconnect;
