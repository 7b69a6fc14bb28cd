//! Synchronisation of members that gossip has not brought into line: push/pull exchanges of full
//! states or of their differences, anti-entropy, and reconnects after a partition.

pub mod anti_entropy;
pub mod differences;
pub mod push_pull;
pub mod reconnect;
