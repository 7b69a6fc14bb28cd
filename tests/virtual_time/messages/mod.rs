//! Application messages: raw and typed, unicast and broadcast, and their outcomes.

mod leaving;
mod node_actor;
mod order;
mod peer_messages;
mod typed_messages;

#[cfg(feature = "full")]
mod address_ends;
#[cfg(feature = "full")]
mod addresses;
#[cfg(feature = "full")]
mod backpressure;
#[cfg(feature = "full")]
mod blocked_udp_and_mtu;
#[cfg(feature = "full")]
mod broadcasts;
#[cfg(feature = "full")]
mod broadcasts_before_join;
#[cfg(feature = "full")]
mod bulk_transfers;
#[cfg(feature = "full")]
mod bursts;
#[cfg(feature = "full")]
mod changed_types;
#[cfg(feature = "full")]
mod chat;
#[cfg(feature = "full")]
mod concurrency;
#[cfg(feature = "full")]
mod datagrams;
#[cfg(feature = "full")]
mod deadlines;
#[cfg(feature = "full")]
mod deadlines_after_pause;
#[cfg(feature = "full")]
mod delivery_results;
#[cfg(feature = "full")]
mod dropped_handlers;
#[cfg(feature = "full")]
mod earlier_failures;
#[cfg(feature = "full")]
mod endless_timeouts;
#[cfg(feature = "full")]
mod fairness;
#[cfg(feature = "full")]
mod flow_control;
#[cfg(feature = "full")]
mod functions_and_channels;
#[cfg(feature = "full")]
mod json;
#[cfg(feature = "full")]
mod large_responses;
#[cfg(feature = "full")]
mod listener;
#[cfg(feature = "full")]
mod message_types;
#[cfg(feature = "full")]
mod misread_values;
#[cfg(feature = "full")]
mod mixed_sizes;
#[cfg(feature = "full")]
mod numbered_handlers;
#[cfg(feature = "full")]
mod overloaded_handlers;
#[cfg(feature = "full")]
mod recipient_backlogs;
#[cfg(feature = "full")]
mod refused_broadcasts;
#[cfg(feature = "full")]
mod rejoining;
#[cfg(feature = "full")]
mod shared_kinds;
#[cfg(feature = "full")]
mod slow_handlers;
#[cfg(feature = "full")]
mod starting_replicas;
#[cfg(feature = "full")]
mod stuck_links;
#[cfg(feature = "full")]
mod uploads;
#[cfg(feature = "full")]
mod user_bytes;
#[cfg(feature = "full")]
mod waiting_senders;
#[cfg(feature = "full")]
mod work;
