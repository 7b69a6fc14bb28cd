//! A whole service on a simulated container platform, from its first start on: its work, its log and its findings.

mod application;
mod faults;
mod healthy;
mod incidents;
mod key_rotation;
mod platform;
mod pod;
mod work;
