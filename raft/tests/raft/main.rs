//! Groups of voters: in virtual time on simulated disks, and with real files on loopback.

#![allow(unreachable_pub, clippy::unwrap_used, reason = "a program of tests")]

mod disk;
mod failover;
mod files;
mod group;
mod histories;
mod keyed;
mod links;
mod machines;
mod panics;
mod types;
mod voters;
