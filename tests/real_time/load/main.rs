//! Load tests on loopback. They belong to the slow tier. The `load` stage of `.ci/run` runs them one at a
//! time, because they measure the memory and latency of their process.

mod addresses;
mod formation;
mod head_of_line;
mod packet_flood;

/// Returns the resident memory of this process in bytes, or `None` if the system does not report it.
fn resident() -> Option<usize> {
    let pages: usize = std::fs::read_to_string("/proc/self/statm").ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(pages * 4096)
}
