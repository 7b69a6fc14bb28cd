//! Prints the coverage, latency and packet cost of broadcasts:
//!
//! ```text
//! cargo run --release -p memberlist-lab --bin broadcasts -- [nodes [broadcasts [seed [case..]]]]
//! ```
//!
//! A `case` argument selects the rows that contain it, such as `Partition` or `"30 %"`.

#![allow(clippy::expect_used, reason = "a panic reports invalid arguments")]

use memberlist_lab::broadcast_reach::{Trouble, reach};
use memberlist_tests::paused;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize, usual| args.get(at).map_or(usual, |arg| arg.parse().expect("a number"));
    let (nodes, broadcasts, seed) = (number(0, 1000), number(1, 100), number(2, 1) as u64);
    println!("| loss | meanwhile | missed | of | p50, ms | p99, ms | max, ms | payloads | packets |");
    println!("|---|---|---|---|---|---|---|---|---|");
    let troubles = [
        (0, Trouble::None),
        (10, Trouble::None),
        (30, Trouble::None),
        (0, Trouble::Crashes),
        (0, Trouble::Partition),
    ];
    for (loss, trouble) in troubles {
        let case = format!("| {loss} % | {trouble:?} |");
        if !args.iter().skip(3).all(|words| case.contains(words)) {
            continue;
        }
        let reach = paused(reach(nodes, f64::from(loss) / 100.0, trouble, broadcasts, seed));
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
