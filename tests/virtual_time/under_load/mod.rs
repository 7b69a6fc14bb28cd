//! A randomized campaign that compares remote actors with plain actix, on a healthy network.
//!
//! Each seed draws a handler and a few loads (`plan.rs`). It runs twice: with the handler's own address, and with
//! the handler on another node. The campaign checks the properties in [`checks::Check`].
//!
//! # Excuses
//!
//! These are the differences in "How a remote actor differs" in `docs/messages.md`, under the same names.
//!
//! - **Transfer:** a call needs time for its bytes, for the large messages ahead of it, and to open its link. Its
//!   deadline is about 0.1 % earlier.
//! - **Concurrency:** a handler gets 64 messages or 4 MiB at a time.
//! - **Full queues:** a call that does not wait fails if its queue is full.
//! - **Overload:** while requests expire, a request that has waited for half of its time is dropped.
//! - **Stuck handlers:** waiting messages fail if their handler finishes nothing for 30 s.
//! - **Cancellation:** a request is handled although its caller has given up.
//! - **Order:** it is checked only among messages of one type and size.
//! - **Stopping:** a node without a handler refuses messages, and a shutdown abandons its backlog after 21 s.

use memberlist_tests::campaign::{Findings, Script, by_tier, seeds};
use memberlist_tests::log::Log;

mod checks;
mod handlers;
mod loads;
mod plan;
mod site;
mod uploads;

use plan::{Plan, Step};
use site::{Placement, Site};

/// The number of seeds that cover every situation.
const SEEDS: u64 = 100;

#[test]
fn remote_actor_does_what_a_local_actor_does() {
    let totals = seeds(0..by_tier(30, SEEDS, 2000)).run_scripts(plan::draw, compare);
    totals.assert_covered(SEEDS, checks::SITUATIONS);
}

fn compare(script: Script<Plan, Step>) -> Findings {
    let run = |placement| {
        Log::of(async |log| {
            let mut site = Site::start(script.seed, script.plan, placement, log).await;
            let mut records = Vec::new();
            for step in &script.steps {
                records.push(loads::perform(&mut site, step).await);
            }
            site.stop().await;
            records
        })
    };
    let local = run(Placement::Local);
    let remote = run(Placement::Remote);

    let mut findings = Findings::default();
    for ((step, local), remote) in script.steps.iter().zip(&local).zip(&remote) {
        checks::Comparison { plan: script.plan, step, local, remote }.check(&mut findings);
    }
    findings
}
