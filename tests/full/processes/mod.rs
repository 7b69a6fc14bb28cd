//! Nodes in separate processes, which the tests stop, pause and kill.

mod agents;
mod examples;
mod link_faults;
mod shared_maps;
mod web_services;
