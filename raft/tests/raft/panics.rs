//! A voter is restarted after a panic in any of its tasks.

use actix_memberlist_raft::Role;
use memberlist_tests::log::Log;

use crate::group::{Group, problem, read, swap};

#[test]
fn voter_is_restarted_after_a_panic_in_its_own_task() {
    Log::of(async |log| {
        let mut group: Group = Group::new(1, 1, 1).await;
        log.panic_at("new leader elected", 1);
        group.start_voter(0).await;
        let status = group.until(|status| status.voters[0].role == Role::Failed).await;
        assert_eq!(problem(&status, 0), "a task of the voter panicked: injected panic in the log");
        assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));
        let failures = log.with("the voter has failed");
        assert!(failures.len() == 1 && failures[0].fields.contains("injected panic"), "{failures:?}");
    });
}

#[test]
fn message_handler_is_restarted_after_a_panic() {
    Log::of(async |log| {
        let group: Group = Group::bootstrapped(2, 1).await;
        log.panic_at("describing the state machine's types", 1);
        assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));
        assert_eq!(read(&group.client(), "a").await, Ok((1, "x".into())));
        assert_eq!(log.with("the voter's message handler panicked").len(), 1);
    });
}
