//! Repeats one fault, with a cluster of the same size in each run.

use std::collections::BTreeSet;
use std::thread::available_parallelism;

use memberlist_slow_tests::netns::Network;
use memberlist_slow_tests::testbed::{Disturbance, Event, Program, Setup, Testbed};
use memberlist_tests::process::Process;
use memberlist_tests::programs;

use crate::options::{Fault, Options};
use crate::report;

pub fn run(options: &Options) {
    let setup = setup(options);
    let mut testbed = Testbed::start("detection", setup.clone());
    let _busy = options.busy.then(|| busy(&testbed.cluster.network));
    let fault = options.fault.1;
    let mut outcomes = Vec::new();
    // Repeated faults at one member would trigger flap damping, so each member is a victim only once.
    let mut victims = BTreeSet::new();
    for run in 1..=options.runs {
        // Older agents cannot change their tags.
        let supports_fault = |host| fault != Fault::Event(Event::Tag) || setup.older_agent_on(host).is_none();
        let victim = testbed.random_member(|host| supports_fault(host) && !victims.contains(&host));
        victims.insert(victim);
        let outcome = match fault {
            Fault::Event(event) => testbed.cause(event, victim),
            Fault::Disturbance(disturbance) => testbed.disturb(disturbance, victim),
        };
        println!("{}", report::run(run, victim, &outcome));
        let has_failed = !outcome.is_complete || !outcome.false_deaths.is_empty();
        if has_failed {
            eprintln!("run {run}, with a fault at host {victim}:\n{}", outcome.history);
        }
        outcomes.push(outcome);
        if run == options.runs {
            break;
        }
        let has_victim = testbed.cluster.all().any(|host| supports_fault(host) && !victims.contains(&host));
        if options.restarts_cluster() || has_failed || !has_victim {
            testbed.restart();
            victims.clear();
        } else {
            testbed.replace_missing_members();
        }
    }
    println!("{}", report::summary(options, &outcomes));
}

fn setup(options: &Options) -> Setup {
    let agent = || Program::Agent(options.agent.clone().unwrap_or_else(programs::agent));
    // Building the agent may replace this binary, so its path is read first.
    let this_program = std::env::current_exe().expect("this program should have a path");
    let program = if options.serf { Program::Serf } else { agent() };
    let network = options.network.1;
    Setup {
        spare_hosts: options.spare_hosts(),
        ipv6: options.ipv6,
        uses_key: network.has_proxies() && !options.no_key,
        loss: options.loss,
        older_agent: options.mix.clone(),
        proxies_reset_idle: network.has_proxies()
            && options.fault.1 == Fault::Disturbance(Disturbance::IdleReset),
        ..Setup::new(options.hosts, network, program, this_program)
    }
}

/// Starts one more busy loop than there are cores. The loops run on a host, so removing the network always
/// kills them.
fn busy(network: &Network) -> Vec<Process> {
    let cores = available_parallelism().map_or(1, usize::from);
    let spin = |_| Process::start(network.exec(1, "sh").args(["-c", "while :; do :; done"]));
    (0..=cores).map(spin).collect()
}
