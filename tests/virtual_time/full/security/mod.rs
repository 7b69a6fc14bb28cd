//! Security: encryption, keys, TLS, and attacks by unknown peers and by members.

mod amplification;
mod certificates;
mod encryption;
mod encryption_attacks;
mod exclusion;
mod key_persistence;
mod key_rotation;
mod key_rotation_under_load;
mod link_attacks_by_dialers;
mod link_attacks_by_listeners;
mod lying_peer;
mod malformed_messages;
mod message_series;
mod replay_attacks;
mod sealed_cluster;
mod stream_limits;
mod streams;
mod tls;
mod tls_cluster;
mod tls_streams;
mod tls_tcp_only;
mod upload_attacks;
