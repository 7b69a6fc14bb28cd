//! Prints the coverage, latency and packet cost of broadcasts for each dissemination method:
//!
//! ```text
//! cargo run --release -p memberlist-lab --bin broadcasts -- [nodes [broadcasts [seed [case..]]]]
//! ```
//!
//! A `case` argument selects the rows that contain it, such as `Partition`, `"30 %"` or `Relays`.

#![allow(clippy::expect_used, reason = "a panic reports invalid arguments")]

use memberlist_lab::broadcast_reach::{Trouble, Way, reach};
use memberlist_tests::paused;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize, usual| args.get(at).map_or(usual, |arg| arg.parse().expect("a number"));
    let (nodes, broadcasts, seed) = (number(0, 1000), number(1, 100), number(2, 1) as u64);
    println!("| loss | meanwhile | way | missed | of | p50, ms | p99, ms | max, ms | payloads | packets |");
    println!("|---|---|---|---|---|---|---|---|---|---|");
    let troubles = [
        (0, Trouble::None),
        (10, Trouble::None),
        (30, Trouble::None),
        (0, Trouble::Crashes),
        (0, Trouble::Partition),
    ];
    for ((loss, trouble), way) in troubles.into_iter().flat_map(|case| Way::ALL.map(|way| (case, way))) {
        let case = format!("| {loss} % | {trouble:?} | {way:?} |");
        if !args.iter().skip(3).all(|words| case.contains(words)) {
            continue;
        }
        let reach = paused(reach(way, nodes, f64::from(loss) / 100.0, trouble, broadcasts, seed));
        let within = |share| reach.within(share).as_millis();
        println!(
            "{case} {} | {} | {} | {} | {} | {:.2} | {:.1} |",
            reach.missed,
            reach.expected,
            within(0.5),
            within(0.99),
            within(1.0),
            reach.payloads,
            reach.packets,
        );
        assert_eq!(reach.twice, 0, "a broadcast was handled twice");
    }
}
