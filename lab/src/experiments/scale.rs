//! Measures the CPU time per virtual second and the memory use of an idle cluster.

use std::time::Duration;

use cpu_time::ThreadTime;
use tokio::time::sleep;

use super::Options;
use super::fleet::Fleet;
use super::recovery::WARM_UP;
use super::table::Row;
use memberlist_tests::paused;

/// Duration of the measurement.
const IDLE: Duration = Duration::from_secs(60);

/// Measures each cluster size once, sequentially.
pub(super) fn cost(options: &Options) -> Vec<Row> {
    let sizes = options.nodes.map_or(vec![100, 300, 1000], |n| vec![n]);
    options.rows(sizes, |n, policy| {
        paused(async {
            let cpu = ThreadTime::now();
            let begin = tokio::time::Instant::now();
            let mut fleet = Fleet::new(options.seed, options.config(policy));
            fleet.gather(n).await;
            let (together, together_cpu) = (begin.elapsed(), cpu.elapsed());
            // Joins are still gossiped for a while after convergence.
            while fleet.running().any(|(_, node)| node.metrics().news_queued > 0) {
                sleep(Duration::from_secs(1)).await;
            }
            let told = begin.elapsed();
            sleep(WARM_UP).await;
            let (before, cpu) = (fleet.load(), ThreadTime::now());
            sleep(IDLE).await;
            let cpu = cpu.elapsed().as_secs_f64() / IDLE.as_secs_f64();
            let (packets, bytes) = fleet.load().since(before, n, IDLE);
            let memory = resident_kb();
            fleet.end().await;
            vec![
                ("policy", policy.name().into()),
                ("nodes", n.into()),
                ("together_s", together.into()),
                ("together_cpu_s", together_cpu.into()),
                ("told_s", told.into()),
                ("second_cpu_ms", (cpu * 1000.0).into()),
                ("second_node_cpu_us", (cpu * 1e6 / n as f64).into()),
                ("node_kb", memory.map(|kb| kb / n as u64).into()),
                ("node_member_bytes", memory.map(|kb| kb * 1024 / (n * n) as u64).into()),
                ("packets_node_s", packets.into()),
                ("bytes_node_s", bytes.into()),
            ]
        })
    })
}

/// Returns the resident memory of this process in kB, if `/proc` is available.
fn resident_kb() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok())
}
