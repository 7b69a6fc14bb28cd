//! Runs the [model] of a link with steps that are drawn from a seed.

mod model;

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use self::model::{Copies, Fault, Model, Outcomes, Step, to_receipt};

/// Returns the number of a receipt, which is a refusal in `refusals_in_ten` cases out of ten.
fn random_receipt(rng: &mut Xoshiro256PlusPlus, refusals_in_ten: u32) -> u8 {
    if rng.random_ratio(refusals_in_ten, 10) { rng.random::<u8>() | 1 } else { 0 }
}

fn random_step(rng: &mut Xoshiro256PlusPlus, refusals_in_ten: u32) -> Step {
    let connection = rng.random();
    match rng.random_range(0..400) {
        0..106 => Step::Push { lane: rng.random(), size: rng.random_range(0..20) },
        106..108 => Step::Push { lane: rng.random(), size: rng.random() },
        108..136 => Step::Dial { is_bulk: rng.random() },
        136..140 => Step::Disconnect { is_bulk: rng.random(), surviving_frames: rng.random_range(0..8) },
        140 => Step::GiveUp { is_bulk: rng.random() },
        141 => Step::ReplaceLink,
        142 => Step::LoseReceiverState,
        143 => Step::TakeBack { group: rng.random() },
        144..212 => Step::Send { connection, repeats: rng.random_range(0..4), copies: Copies::One },
        212..214 => Step::Send { connection, repeats: 0, copies: Copies::Zero },
        214..216 => Step::Send { connection, repeats: 0, copies: Copies::Two },
        216..300 => {
            let receipt = random_receipt(rng, refusals_in_ten);
            Step::DeliverToReceiver { connection, repeats: rng.random_range(0..4), receipt }
        }
        300..340 => Step::Acknowledge { connection },
        _ => Step::DeliverToSender { connection, repeats: rng.random_range(0..2) },
    }
}

/// Returns `None` if a check of the model has failed.
fn run(seed: u64, fault: Option<Fault>) -> Option<Outcomes> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let max_messages = rng.random_range(3..40);
    let refusals_in_ten = [0, 2, 9][(seed % 3) as usize];

    let mut steps = Vec::new();
    for _ in 0..rng.random_range(20..600) {
        let step = random_step(&mut rng, refusals_in_ten);
        // Half of the connections that these steps close may lose their last frames.
        if let Step::Dial { is_bulk } | Step::GiveUp { is_bulk } = step
            && rng.random()
        {
            steps.push(Step::Disconnect { is_bulk, surviving_frames: rng.random_range(0..4) });
        }
        steps.push(step);
    }

    let final_receipt = to_receipt(random_receipt(&mut rng, refusals_in_ten));
    catch_unwind(|| Model::new(max_messages, fault).run(&steps, final_receipt)).ok()
}

#[test]
fn link_keeps_its_guarantees_for_the_first_seeds() {
    for seed in 0..100 {
        assert!(run(seed, None).is_some(), "seed {seed} has failed");
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn link_delivers_at_most_once_in_order_and_reports_true_outcomes() {
    let mut counts = BTreeMap::<String, usize>::new();
    for seed in 0..10_000 {
        let outcomes = run(seed, None).unwrap_or_else(|| panic!("seed {seed} has failed"));
        for report in outcomes.reports.iter().flatten() {
            *counts.entry(format!("{report:?}")).or_default() += 1;
        }
    }
    // Many messages are delivered, and each outcome occurs.
    assert_eq!(counts.len(), 8, "{counts:?}");
    assert!(counts["Settled(Receipt(Taken))"] > counts.values().sum::<usize>() / 3, "{counts:?}");
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn link_simulation_detects_each_injected_fault() {
    for fault in [
        Fault::Repetition,
        Fault::Gap,
        Fault::Takeover,
        Fault::Orphans,
        Fault::Resume,
        Fault::HiddenStateLoss,
        Fault::Refusals,
    ] {
        let is_detected = (0..500).any(|seed| run(seed, Some(fault)).is_none());
        assert!(is_detected, "the simulation did not detect {fault:?}");
    }
}
