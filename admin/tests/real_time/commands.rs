//! The results and exit statuses of single commands, and the manual's procedures.

use crate::real_time::agents::{Agent, TestDir, count};

mod changes;
mod findings;
mod forms;
mod leaks;
mod leave;
mod rollouts;
mod signals;
mod startup;
mod written_values;

/// Runs a command on `node`, and returns the exit status and the combined output.
fn run(dir: &TestDir, node: &str, args: &[&str]) -> (i32, String) {
    let output = dir.ask(&[&["--node", node], args].concat());
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Waits until each of the nodes lists exactly that many live members.
fn until_all_alive(dir: &TestDir, nodes: &[&str]) {
    for node in nodes {
        dir.until(node, |answer| count(answer, "alive") == nodes.len());
    }
}

/// Starts a cluster of `n1` and `n2`.
fn pair(dir: &TestDir) -> [Agent; 2] {
    let n1 = Agent::start(dir, "n1", "127.0.0.1:0", &[]);
    let n2 = Agent::start(dir, "n2", "127.0.0.1:0", &["--join", &n1.addr]);
    until_all_alive(dir, &["n1", "n2"]);
    [n1, n2]
}
