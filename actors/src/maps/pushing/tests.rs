use std::ops::Range;

use super::*;

const COPY: u64 = 7;

/// Returns a holder that opened its copy while the write log ended at `log_end`.
fn holder_since(log_end: u64) -> Holder {
    let mut holder = Holder::new(log_end);
    holder.set_copy_id(COPY, log_end);
    holder
}

fn push(holder: &mut Holder, writes: Range<u64>, response: Result<Receipt, AskError>) -> Option<Receipt> {
    let outcome = PushOutcome { start: writes.start, end: writes.end, bytes: 0, sent_at: now(), response };
    outcome.apply_to(holder, Some(COPY))
}

#[test]
fn merged_batch_confirms_its_writes() {
    for receipt in [Receipt::Merged, Receipt::MergedButLeaving] {
        let mut holder = holder_since(0);
        assert_eq!(push(&mut holder, 0..3, Ok(receipt)), Some(receipt));
        assert_eq!([holder.pushed, holder.confirmed], [3, 3]);
    }
}

#[test]
fn batches_after_a_gap_are_confirmed_when_the_gap_closes() {
    let mut holder = holder_since(5);
    push(&mut holder, 5..8, Ok(Receipt::Merged));
    assert_eq!([holder.pushed, holder.confirmed], [8, 0]);

    holder.confirm_up_to(4);
    assert_eq!(holder.confirmed, 4);
    holder.confirm_up_to(5);
    assert_eq!(holder.confirmed, 8);
}

#[test]
fn batch_without_a_response_is_sent_again() {
    let mut holder = holder_since(0);
    let sent_at = now();
    let response = Err(AskError::NotSent(NotSent::Never(Cause::Busy)));
    assert_eq!(push(&mut holder, 0..3, response), None);

    assert_eq!([holder.pushed, holder.confirmed], [0, 0]);
    assert!(!holder.has_gap());
    assert_eq!(holder.failure, Some(MissingReason::Timeout));
    assert!(holder.unanswered_since >= Some(sent_at));
}

#[test]
fn refused_batch_leaves_a_gap() {
    let too_large = Err(AskError::NotSent(NotSent::Never(Cause::TooLarge)));
    let cases = [
        (Ok(Receipt::Refused(MissingReason::Full)), Some(MissingReason::Full)),
        (Ok(Receipt::Refused(MissingReason::Expired)), Some(MissingReason::Expired)),
        (too_large, Some(MissingReason::TooLarge)),
        // This refusal is temporary.
        (Ok(Receipt::Refused(MissingReason::Timeout)), None),
    ];
    for (response, failure) in cases {
        let mut holder = holder_since(0);
        push(&mut holder, 0..3, response);
        assert_eq!([holder.pushed, holder.gap_end, holder.confirmed], [3, 3, 0]);
        assert_eq!(holder.failure, failure);
        assert_eq!(holder.dropped_expired_at.is_some(), failure == Some(MissingReason::Expired));
    }
}

#[test]
fn batch_that_skips_writes_confirms_nothing() {
    let mut holder = holder_since(0);
    assert_eq!(push(&mut holder, 1..3, Ok(Receipt::Merged)), None);
    assert_eq!([holder.pushed, holder.confirmed], [0, 0]);
}

#[test]
fn reopened_copy_has_none_of_the_writes_that_its_predecessor_has_merged() {
    let mut holder = holder_since(0);
    push(&mut holder, 0..3, Ok(Receipt::Merged));
    holder.set_copy_id(COPY + 1, 3);

    assert_eq!(push(&mut holder, 3..4, Ok(Receipt::Merged)), None);
    assert_eq!([holder.pushed, holder.gap_end, holder.confirmed], [3, 3, 0]);
}

#[test]
fn holder_gets_pushes_only_if_it_can_read_them_and_the_log_has_its_next_write() {
    let mut holder = holder_since(5);
    assert!(holder.can_get_pushes(5));
    assert!(!holder.can_get_pushes(6));

    holder.has_other_types = true;
    assert!(!holder.can_get_pushes(5));
}
