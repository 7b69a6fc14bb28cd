//! `detection`: measures how quickly a cluster of real agents detects a failure, and whether a short
//! disturbance causes false deaths. Requires Linux, root, iproute2 and nftables:
//!
//! ```text
//! cargo run --release -p memberlist-slow-tests --bin detection -- --hosts 3 --network proxy --fault kill
//! ```
//!
//! Each host is a network namespace that runs an agent (see `tests/support/scripts/netns`). Each run injects one fault at a
//! random member and a random time. A cluster of up to ten members is restarted for each run, because recently
//! dead members would change the timeouts. In a larger cluster, an agent on a new host replaces the victim.
//! Several instances of this program can run concurrently.
//!
//! The program prints one JSON line per run, and then a summary; `report.rs` describes the keys. If a run has a
//! false death or a miss, the agents' output is printed to standard error.

#[cfg(target_os = "linux")]
mod benchmark;
#[cfg(target_os = "linux")]
mod options;
#[cfg(target_os = "linux")]
mod report;

use std::process::ExitCode;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    use std::time::Duration;

    /// Shorter than the probe interval, so that the proxies also reset connections that carry only probes.
    const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

    let words: Vec<_> = std::env::args().skip(1).collect();
    // The testbed starts `detection proxy [--reset-idle]` on each host of a network with proxies.
    if words.first().is_some_and(|word| word == "proxy") {
        let idle_timeout = words.iter().any(|word| word == "--reset-idle").then_some(IDLE_TIMEOUT);
        if let Err(error) = memberlist_slow_tests::proxy::run(idle_timeout) {
            eprintln!("the proxy failed: {error}");
        }
        return ExitCode::FAILURE;
    }
    if words.iter().any(|word| word == "--help") {
        println!("{}", options::USAGE);
        return ExitCode::SUCCESS;
    }
    match options::Options::parse(words) {
        Ok(options) => {
            benchmark::run(&options);
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error}\n\n{}", options::USAGE);
            ExitCode::from(2)
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    eprintln!("this benchmark requires Linux");
    ExitCode::FAILURE
}
