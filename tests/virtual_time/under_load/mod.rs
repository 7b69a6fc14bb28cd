//! A randomized campaign that compares remote actors with plain actix, on a healthy network.
//!
//! Each seed draws a handler and a few loads (`plan.rs`). It runs twice: with the handler's own address, and with
//! the handler on another node. The campaign checks the properties in [`checks::Check`].
//!
//! # Excuses
//!
//! These come from the five rules in `docs/guide/messages.md`, and from the rare cases in the reference of `Cluster::serve`.
//!
//! 1. A call needs time for its bytes, for the large messages ahead of it, and to open its link. It fails once its
//!    handler is gone, and a shutdown reports the backlog that it abandons.
//! 2. Concurrent calls of a function or of keyed actors have no order.
//! 3. A handler that is far behind gets no further messages until it has finished half of them. Keyed actors have
//!    their own limits.
//! 4. A call that does not wait fails if its queue is full. Waiting messages fail if their handler finishes nothing
//!    for 30 s.
//! 5. A request is handled although its caller has given up. Its deadline allows for clock drift. Under overload,
//!    functions, channels and keyed actors skip it earlier.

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
