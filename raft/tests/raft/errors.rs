//! Classification of errors for retries.

use actix_memberlist_raft::RaftError;

#[test]
fn only_the_unknown_variant_has_an_unknown_outcome() {
    assert!(RaftError::Unknown("timed out".into()).is_outcome_unknown());
    assert!(!RaftError::Unavailable("no leader".into()).is_outcome_unknown());
    assert!(!RaftError::Refused("too large".into()).is_outcome_unknown());
}
