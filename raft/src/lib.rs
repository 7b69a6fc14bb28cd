#![cfg_attr(not(test), warn(clippy::min_ident_chars))]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(feature = "register", doc = "[`RaftLeaseStore`]: RaftLeaseStore")]
#![doc = include_str!("../README.md")]
#![cfg_attr(
    not(feature = "testing"),
    allow(unreachable_pub, reason = "the `testing` feature exports the voter's internals")
)]

mod encoding;
mod error;
mod group;
#[cfg(feature = "register")]
mod lease_store;
mod messages;
mod missing_voters;
mod raft;
mod schemas;
mod search;
mod state_machine;
mod status;
mod type_check;
#[cfg(feature = "voter")]
mod voter;
mod voters;

pub use self::error::RaftError;
#[cfg(feature = "register")]
pub use self::lease_store::{RaftLeaseStore, RowChange, Rows};
pub use self::raft::{MAX_COMMAND, Raft};
pub use self::state_machine::StateMachine;
pub use self::status::{Log, Role, Status, VoterStatus};
#[cfg(feature = "voter")]
pub use self::voter::{Voter, VoterBuilder, VoterError};
pub use self::voters::Voters;

/// Items for the CLI, the tests and the benchmark of this project. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::missing_voters::MissingVoters;
    #[cfg(feature = "testing")]
    pub use crate::voter::testing;
}

/// The name of the Raft group that replicates the lease store, which is the compare-and-swap store used for
/// fenced placement.
pub const REGISTER: &str = "register";

/// Runs the manual's examples as doctests. `manual.md` is a symlink to `docs/services/raft.md`, and a copy in the
/// published package.
#[cfg(doctest)]
#[doc = include_str!("../manual.md")]
pub struct Manual;
