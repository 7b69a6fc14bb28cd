//! Application messages: raw and typed, unicast and broadcast, and their outcomes.

mod backpressure;
#[cfg(feature = "full")]
mod blocked_udp_and_mtu;
mod broadcasts;
mod bulk_transfers;
mod changed_types;
mod datagrams;
mod deadlines;
mod deadlines_after_pause;
mod delivery_results;
mod fairness;
mod flow_control;
mod functions_and_channels;
mod json;
mod listener;
#[cfg(feature = "full")]
mod message_types;
mod numbered_handlers;
mod peer_messages;
mod refused_broadcasts;
mod typed_messages;
mod user_bytes;
