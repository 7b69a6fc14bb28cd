//! Fault injection, and planned leaves and joins. The seed determines their order, targets and durations.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::Error;
use crate::cut::{self, Cut};
use crate::harness::{Node, Run};
use crate::options::Changes;
use crate::process::Signal;
use crate::summary::{Cause, Change};

/// Fault durations in milliseconds. `SHORT` is below the 5 s lease, and `LONG` lets another node take over.
const SHORT: std::ops::Range<u64> = 500..4_500;
const LONG: std::ops::Range<u64> = 6_000..14_000;

#[derive(Clone, Copy)]
enum Fault {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGKILL with writes in flight, which reach storage after another node has taken over the accounts. A
    /// Raft voter also loses its file.
    KillWithLateWrites,
    /// SIGSTOP, followed by SIGCONT.
    Freeze,
    /// A partition from all peers.
    Cut,
    /// A partition from all peers and from the lease store.
    CutWithLeaseStore,
}

#[derive(Clone, Copy)]
enum Step {
    /// A new node joins, then an existing node leaves.
    Replace,
    /// Half of the nodes are partitioned off together. Unlike a single isolated node, this group can continue
    /// hosting.
    Split,
    Short(Fault),
    Long(Fault),
    /// Concurrent faults on two nodes.
    Both(Fault, Fault),
}

/// The steps of one round, run in random order. A run of a few minutes therefore covers every step.
const ROUND: [Step; 16] = [
    Step::Replace,
    Step::Replace,
    Step::Replace,
    Step::Replace,
    Step::Split,
    Step::Split,
    Step::Short(Fault::Kill),
    Step::Long(Fault::Kill),
    Step::Long(Fault::KillWithLateWrites),
    Step::Short(Fault::Freeze),
    Step::Long(Fault::Freeze),
    Step::Short(Fault::Cut),
    Step::Long(Fault::Cut),
    Step::Long(Fault::CutWithLeaseStore),
    Step::Both(Fault::Kill, Fault::Freeze),
    Step::Both(Fault::Cut, Fault::Freeze),
];

/// Runs steps indefinitely and records them in `changes`, letting the cluster settle between steps. Returns
/// only on error.
pub(crate) async fn run(run: &Run, nodes: &mut Vec<Node>, changes: &mut Vec<Change>) -> Result<(), Error> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(run.options.seed);
    let mut begin = |cause| changes.push(Change { cause, began: Instant::now() });
    loop {
        let mut round = match run.options.changes {
            Changes::None => return std::future::pending().await,
            Changes::Planned => vec![Step::Replace],
            Changes::PlannedAndFaults => ROUND.to_vec(),
        };
        round.shuffle(&mut rng);
        for step in round {
            nodes.shuffle(&mut rng);
            let faults = match step {
                Step::Replace => {
                    begin(Cause::Planned);
                    nodes.push(run.start_node().await?);
                    run.tell("join", nodes.last());
                    run.settle(nodes).await?;
                    begin(Cause::Planned);
                    run.keep_voters_among(&nodes[1..]).await?;
                    leave(run, nodes.remove(0)).await?;
                    run.settle(nodes).await?;
                    continue;
                }
                Step::Split => {
                    begin(Cause::Fault);
                    split(run, nodes, rng.random_range(LONG)).await?;
                    run.settle(nodes).await?;
                    continue;
                }
                Step::Short(fault) => vec![(fault, SHORT)],
                Step::Long(fault) => vec![(fault, LONG)],
                Step::Both(first, second) => vec![(first, LONG), (second, SHORT.start..LONG.end)],
            };
            begin(Cause::Fault);
            let injections = nodes
                .iter_mut()
                .zip(faults)
                .map(|(node, (fault, lengths))| inject_fault(run, node, fault, rng.random_range(lengths)));
            try_join_all(injections).await?;
            run.settle(nodes).await?;
        }
    }
}

/// Sends SIGTERM, and waits until the node has left.
async fn leave(run: &Run, mut node: Node) -> Result<(), Error> {
    run.tell("leave", Some(&node));
    node.process.signal(Signal::Terminate)?;
    loop {
        match node.process.ended()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("{} failed to leave: {status}", node.name).into()),
            None => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Partitions the first half of the nodes from the remaining nodes and the harness for `ms` milliseconds.
async fn split(run: &Run, nodes: &mut [Node], ms: u64) -> Result<(), Error> {
    let (far, near) = nodes.split_at_mut(nodes.len().div_ceil(2));
    let far_addrs: Vec<_> = far.iter().map(|node| node.addr).collect();
    let near_addrs: Vec<_> = near.iter().map(|node| node.addr).chain([run.addr()]).collect();
    for node in far {
        run.tell("split_off", Some(node));
        node.process.cut(Cut { nodes: near_addrs.clone(), ..Cut::NONE })?;
    }
    for node in near {
        node.process.cut(Cut { nodes: far_addrs.clone(), ..Cut::NONE })?;
    }
    cut::set(Cut { nodes: far_addrs, ..Cut::NONE });
    sleep(Duration::from_millis(ms)).await;
    cut::set(Cut::NONE);
    nodes.iter_mut().try_for_each(|node| node.process.cut(Cut::NONE))?;
    run.tell("heal", None);
    Ok(())
}

/// Applies a fault to a node for `ms` milliseconds.
async fn inject_fault(run: &Run, node: &mut Node, fault: Fault, ms: u64) -> Result<(), Error> {
    let length = Duration::from_millis(ms);
    match fault {
        Fault::Kill | Fault::KillWithLateWrites => {
            if matches!(fault, Fault::KillWithLateWrites) {
                run.tell("delay_writes", Some(node));
                node.process.cut(Cut { storage_delay_ms: LONG.end, ..Cut::NONE })?;
                sleep(Duration::from_millis(200)).await;
            }
            run.tell("kill", Some(node));
            node.process.kill();
            if let (Fault::KillWithLateWrites, Some(voters)) = (fault, &run.voters) {
                run.tell("lose_file", Some(node));
                voters.lose_file(node)?;
            }
            sleep(length).await;
            *node = run.restart(node).await?;
            run.tell("restart", Some(node));
        }
        Fault::Freeze => {
            run.tell("freeze", Some(node));
            node.process.signal(Signal::Stop)?;
            sleep(length).await;
            node.process.signal(Signal::Continue)?;
            run.tell("thaw", Some(node));
        }
        Fault::Cut | Fault::CutWithLeaseStore => {
            let has_server = run.options.postgres.is_some() || run.options.kubernetes.is_some();
            let lease_store = matches!(fault, Fault::CutWithLeaseStore) && has_server;
            run.tell(if lease_store { "cut_with_register" } else { "cut" }, Some(node));
            node.process.cut(Cut { all_nodes: true, lease_store, ..Cut::NONE })?;
            sleep(length).await;
            node.process.cut(Cut::NONE)?;
            run.tell("heal", Some(node));
        }
    }
    Ok(())
}
