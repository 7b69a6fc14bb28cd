//! Shared maps across real processes.

use std::process::Command;

use memberlist_tests::programs;
use serde_json::Value;

#[test]
fn lookup_in_another_process_never_misses_after_a_flush() {
    let arguments = ["--workload", "map_flush", "--count", "10000"];
    let output = Command::new(programs::binary("measure")).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let line: Value = serde_json::from_slice(&output.stdout).unwrap();
    let counts = ["tries", "misses", "incomplete"].map(|name| line[name].as_u64());
    assert_eq!(counts, [10_000, 0, 0].map(Some), "{line}");
}
