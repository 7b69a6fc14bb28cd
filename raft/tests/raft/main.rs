//! Groups of voters: in virtual time on simulated disks, and with real files on loopback.

#![allow(unreachable_pub, clippy::unwrap_used, reason = "test binary")]

mod acknowledgements;
mod disk;
mod errors;
mod exclusion;
mod failover;
mod group;
mod histories;
mod keyed;
mod links;
mod machines;
mod panics;
mod power_cuts;
mod real_time;
mod replaced_files;
mod seeds;
mod types;
mod voter_list;
mod voters;
