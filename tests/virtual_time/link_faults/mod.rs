//! A randomized campaign for messages between actors.
//!
//! Each seed draws its settings (`plan.rs`), and its loads and faults (`steps.rs`). Tasks on two to five nodes
//! then send messages through the public API, and a ledger records what happens to each message. The campaign
//! checks the properties in [`checks::Check`], and reports all that a seed violates.
//!
//! # Excuses
//!
//! - An acknowledged message is lost if its actor or its process stops. A leave must report that loss.
//! - A type with an explicit lane has no order with other types.
//! - A call that does not wait may fail because a queue is full.
//! - A new sender may overtake the waiting senders of a peer that was declared dead and has returned.
//! - A `Recipient` reports no delivery result.
//! - A request that is in transit when its receiver has left may have an unknown outcome.
//! - A leave may abandon accepted work after half of its timeout, does not wait for expired requests,
//!   and need not refuse local messages. It only reports a local one-way message that arrives during its last steps.
//! - A link that loses a connection while it is still connecting may wait for `tcp_timeout`.
//! - Leaves and latencies are checked only while no unrelated fault can have an effect.

use actix_memberlist::Cause;
use memberlist_tests::campaign::{by_tier, seeds};
use memberlist_tests::paused;

mod addresses;
mod calls;
mod campaign;
mod checks;
mod faults;
mod ledger;
mod messages;
mod plan;
mod process;
mod recovery;
mod sender;
mod steps;
mod worker;

use campaign::Campaign;
use ledger::Outcome;

/// The number of seeds that cover every situation.
const SEEDS: u64 = 120;

#[test]
fn messages_keep_their_guarantees_under_random_workloads_and_faults() {
    let run = |script| paused(Campaign::run(script));
    let totals = seeds(0..by_tier(SEEDS, SEEDS, 5000)).run_scripts(steps::draw, run);

    // Runs without any failed call would prove little.
    let expected = [
        Outcome::Done,
        Outcome::Rejected,
        Outcome::Never(Cause::Busy),
        Outcome::Never(Cause::LinkLost),
        Outcome::Unknown(Cause::LinkLost),
        Outcome::Unanswered,
    ];
    totals.assert_covered(SEEDS, expected.map(|outcome| format!("{outcome:?}")));
    totals.assert_covered(SEEDS, [sender::FORWARDED_ADDRESS]);
}
