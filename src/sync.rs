//! Synchronisation of what gossip has not brought into line: push/pull exchanges of full states or
//! of their differences, anti-entropy, reconnects after a partition, and copies of shared maps.

pub mod anti_entropy;
pub mod differences;
pub mod lww_map;
pub mod map_file;
pub mod push_pull;
pub mod reconnect;
