//! Test fixtures for network namespaces, and for programs that use HashiCorp's memberlist.

pub mod hashicorp_nodes;
pub mod host_cluster;
pub mod netns;
#[cfg(target_os = "linux")]
pub mod proxy;
#[cfg(target_os = "linux")]
pub mod testbed;
