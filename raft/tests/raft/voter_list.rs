//! An application's voter list that differs from the group's membership.

use actix_memberlist_raft::Raft;
use actix_memberlist_raft::internal::MissingVoters;
use memberlist_tests::log::Log;
use memberlist_tests::secs;
use tokio::time::sleep;

use crate::group::{Group, TIMEOUT, name};
use crate::voters::with_spares;

const MISSING_VOTERS: &str = "the application lists voters that are not in the group";

#[test]
fn longer_voter_list_causes_a_warning_until_the_voters_are_added() {
    Log::of(async |log| {
        let mut group: Group = Group::new(1, 1, 3).await;
        group.bootstrap().await;
        group.kill(0).await;
        group.initial_voters = (0..3).map(name).collect();
        group.restart(0).await;
        for i in 1..3 {
            group.processes[i].raft = Raft::new(&group.processes[i].node, &group.initial_voters);
            group.start_voter(i).await;
        }
        sleep(secs(30)).await;
        assert_eq!(group.status().await.missing_voters, ["n001", "n002"]);
        let warnings = log.with(MISSING_VOTERS);
        assert_eq!(warnings.len(), 3, "each voter warns once");
        let commands = "Run `memberlist raft add n001`, then `memberlist raft add n002`.";
        assert!(warnings.iter().all(|line| line.fields.contains(commands)), "{warnings:?}");
        let found = |i: usize| MissingVoters::found_on(&group.processes[i].node).len();
        assert_eq!([0, 1, 2, 3].map(found), [1, 1, 1, 0]);

        for i in 1..3 {
            group.client().voters().add(&name(i), TIMEOUT).await.unwrap();
        }
        sleep(secs(6)).await;
        assert_eq!([0, 1, 2, 3].map(found), [0; 4]);
        assert!(group.status().await.missing_voters.is_empty());
    });
}

#[test]
fn replaced_voter_is_not_missing_but_a_new_name_in_the_list_is() {
    Log::of(async |log| {
        let mut group = with_spares(1, 1).await;
        group.client().voters().replace("n002", "n003", TIMEOUT).await.unwrap();
        sleep(secs(12)).await;
        assert_eq!(log.with(MISSING_VOTERS).len(), 0);

        group.processes[4].raft = Raft::new(&group.processes[4].node, ["n000", "n001", "n004"]);
        group.start_voter(4).await;
        sleep(secs(6)).await;
        assert_eq!(group.status().await.missing_voters, ["n004"]);
        assert_eq!(log.with(MISSING_VOTERS).len(), 1);
    });
}

#[test]
fn names_in_the_suggested_commands_are_quoted() {
    let missing = MissingVoters::new("my group".into(), vec!["-a".into(), "it's $x".into()]).unwrap();
    let commands = r"`memberlist raft --group='my group' add -- -a`, then `memberlist raft --group='my group' add 'it'\''s $x'`";
    assert!(missing.advice().contains(commands), "{}", missing.advice());
}
