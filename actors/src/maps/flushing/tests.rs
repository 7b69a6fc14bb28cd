use std::time::Duration;

use tokio::time::advance;

use super::*;
use crate::maps::job::Turn;

/// The flushes of these tests cover the writes before this position.
const POSITION: u64 = 10;

/// Returns a synced holder that has been sent all writes, and has confirmed all but the last.
fn lagging_holder() -> Holder {
    let mut holder = Holder::new(0);
    holder.presence = Presence::Reachable;
    holder.set_synced(true);
    holder.confirm_up_to(POSITION - 1);
    holder.pushed = POSITION;
    holder
}

fn outcome(holder: &Holder) -> Outcome {
    holder.outcome(POSITION, now())
}

#[test]
fn flush_waits_until_a_holder_has_confirmed_its_last_write() {
    let mut holder = lagging_holder();
    assert!(!holder.is_settled(POSITION));
    assert_eq!(outcome(&holder), Outcome::Missing(MissingReason::Timeout));

    holder.confirm_up_to(POSITION);
    assert!(holder.is_settled(POSITION));
    assert_eq!(outcome(&holder), Outcome::Confirmed);
}

#[test]
fn unreachable_holder_neither_delays_nor_fails_a_flush() {
    let mut holder = lagging_holder();
    holder.presence = Presence::Unreachable;
    assert!(holder.is_settled(POSITION));
    assert_eq!(outcome(&holder), Outcome::Unreachable);
}

#[test]
fn suspected_holder_fails_a_flush_without_delaying_it() {
    let mut holder = lagging_holder();
    holder.is_suspect = true;
    assert!(holder.is_settled(POSITION));
    assert_eq!(outcome(&holder), Outcome::Missing(MissingReason::Timeout));
}

#[test]
fn unsynced_holder_is_skipped() {
    let mut holder = lagging_holder();
    holder.set_synced(false);
    assert!(holder.is_settled(POSITION));
    assert_eq!(outcome(&holder), Outcome::Unsynced);
}

#[tokio::test(start_paused = true)]
async fn holder_that_stalls_is_no_longer_awaited_and_fails_the_flush_even_if_unsynced() {
    let mut synced = lagging_holder();
    let mut unsynced = lagging_holder();
    unsynced.set_synced(false);
    for holder in [&mut synced, &mut unsynced] {
        holder.record_failure(MissingReason::Timeout, now());
    }

    advance(STALL_TIMEOUT - Duration::from_millis(1)).await;
    assert!(!synced.is_settled(POSITION));
    assert_eq!(outcome(&unsynced), Outcome::Unsynced);

    advance(Duration::from_millis(1)).await;
    assert!(synced.is_settled(POSITION));
    assert_eq!(outcome(&unsynced), Outcome::Missing(MissingReason::Timeout));
}

#[test]
fn refusal_is_final_once_all_writes_were_sent_and_no_confirmation_is_running() {
    let mut holder = lagging_holder();
    holder.record_failure(MissingReason::Full, now());
    assert!(holder.is_settled(POSITION));
    assert!(!holder.is_settled(POSITION + 1));
    assert_eq!(outcome(&holder), Outcome::Missing(MissingReason::Full));

    let _attempt = holder.confirm_job.try_start(&mut Turn::begin(), Duration::MAX);
    assert!(!holder.is_settled(POSITION));
}

#[test]
fn writes_that_a_holder_discards_as_expired_fail_only_the_flushes_in_progress() {
    let dropped_at = now();
    let mut holder = lagging_holder();
    holder.confirm_up_to(POSITION);
    holder.dropped_expired_at = Some(dropped_at);

    assert_eq!(holder.outcome(POSITION, dropped_at), Outcome::Missing(MissingReason::Expired));
    assert_eq!(holder.outcome(POSITION, dropped_at + Duration::from_micros(1)), Outcome::Confirmed);
}
