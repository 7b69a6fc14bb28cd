//! Nodes in separate processes, which the tests stop, pause and kill.

mod actor_examples;
mod agents;
mod examples;
mod farm;
mod gateway;
mod link_faults;
// Only Linux routes all of 127.0.0.0/8 to loopback.
#[cfg(target_os = "linux")]
mod proxies;
#[cfg(target_os = "linux")]
mod reference_service;
mod shared_maps;
mod stuck_startups;
mod web_services;
