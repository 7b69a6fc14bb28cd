//! Eight nodes in separate processes. The test kills, pauses and gracefully stops nodes and sends a
//! broadcast, and checks the output of the other nodes.

use std::process::Command;

use memberlist_tests::agents::{Agents, CRASH, DETECTING, NEWS, about, name, others};
use memberlist_tests::programs;
use nix::sys::signal::Signal;

const AGENTS: usize = 8;

#[test]
fn agents_see_a_crash_a_pause_a_leave_and_a_broadcast() {
    let program = &programs::agent().into();
    let mut agents = Agents::default();
    let everybody = 0..AGENTS;

    agents.start(0, program, None, &DETECTING);
    for number in 1..AGENTS {
        agents.start(number, program, Some(0), &DETECTING);
    }
    for number in everybody.clone() {
        let all = others(everybody.clone(), number);
        agents.wait(&format!("agent-{number} joined"), 0, all, NEWS, about(number, &["joined"]));
    }
    agents.broadcast(2, "good morning", others(everybody.clone(), 2));

    // Pause a node until all peers suspect it, then again until all peers declare it dead.
    let (sleeper, watching) = (5, others(everybody.clone(), 5));
    let rounds: [(&[&str], &[&str]); 2] =
        [(&["suspected", "dead"], &["refuted", "joined"]), (&["dead"], &["joined"])];
    for (gone, back) in rounds {
        let from = agents.now();
        agents.signal(sleeper, Signal::SIGSTOP);
        agents.wait("agent-5 is stopped", from, watching.clone(), CRASH, about(sleeper, gone));
        let from = agents.now();
        agents.signal(sleeper, Signal::SIGCONT);
        agents.wait("agent-5 resumed", from, watching.clone(), NEWS, about(sleeper, back));
    }

    // The resumed node must detect this crash too. Detection outlasts any suspicions that the pause caused on
    // that node.
    let (victim, from) = (7, agents.now());
    agents.signal(victim, Signal::SIGKILL);
    agents.end(victim);
    let survivors = others(everybody, victim);
    agents.wait("agent-7 was killed", from, survivors.clone(), CRASH, about(victim, &["dead"]));

    let (leaver, from) = (3, agents.now());
    agents.signal(leaver, Signal::SIGTERM);
    assert_eq!(agents.end(leaver).code(), Some(0), "agent-3");
    agents.wait("agent-3 left", from, others(survivors, leaver), NEWS, about(leaver, &["left"]));

    let mut wrong = agents.leave("dead");
    wrong.retain(|(agent, of)| *of != name(victim) && (*of != name(sleeper) || *agent == sleeper));
    assert_eq!(wrong, [], "running agents were declared dead");
}

#[test]
fn settings_file_error_is_reported_without_the_key_in_it() {
    let (file, key) =
        (std::env::temp_dir().join(format!("memberlist-{}.toml", std::process::id())), "5eC2e7");
    std::fs::write(&file, format!("probe_interval = \"1s\"\nkey = \"{key}\"\n"))
        .expect("the write should succeed");
    let ended = Command::new(programs::agent())
        .arg("--name=a")
        .arg("--config")
        .arg(&file)
        .output()
        .expect("the process should run");
    std::fs::remove_file(&file).expect("the file should be removable");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && said.contains("line 2: unknown field `key`"), "{said}");
    assert!(!said.contains(key), "{said}");
}
