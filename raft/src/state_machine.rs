//! The replicated state machine trait.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A replicated state machine. Every voter of a group keeps the state in memory and applies the same commands
/// in the same order. The initial state is the `Default` value.
///
/// The state and its commands are stored in the same encoding as [messages](actix_memberlist::PeerMessage),
/// which is not self-describing. Their types therefore must not change, except that you may append variants
/// to an enum. Use a new variant only after all voters have been upgraded, because a voter stops at a command
/// that it cannot decode.
///
/// The types are checked against the schemas in the voter's file and on other nodes. If a change could
/// produce wrong values, the voter fails to start or the call is refused, and the error names the field.
///
/// Both methods run on the voter's thread and must not block.
///
/// # Incompatible types
///
/// | Incompatible type | Compared with | Result |
/// |---|---|---|
/// | Command | The file, if its log contains a command | `VoterBuilder::start` fails with `VoterError::File`. |
/// | State | The file, if it contains a snapshot | `VoterBuilder::start` fails with `VoterError::File`. |
/// | Command or outcome | The leader | `Raft::write` returns `RaftError::Refused`, and has no effect. |
/// | Query or answer | The leader | `Raft::read` returns `RaftError::Refused`. |
/// | Command | Another voter | The two voters exchange no entries or votes. The incompatible voter cannot bootstrap or join the group. |
/// | State | A voter that needs a snapshot | The leader does not send the snapshot. |
///
/// A voter that refuses to send data to another voter logs an error, and shows the reason in its status. An
/// incompatible voter does not count towards the quorum. To recover, redeploy a release that uses the
/// previous types. A voter that fails to start does not modify its file.
///
/// [`MessageType`](actix_memberlist::MessageType) lists the compatible changes, and those that no check can detect.
pub trait StateMachine: Default + Serialize + DeserializeOwned + Send + 'static {
    /// The name of the Raft group. It must be unique among the cluster's state machines.
    const NAME: &'static str;

    /// A command that modifies the state.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command, returned to the caller.
    type Outcome: Serialize + DeserializeOwned;
    /// A read-only query of the state.
    type Query: Serialize + DeserializeOwned;
    /// The result of a query.
    type Answer: Serialize + DeserializeOwned;

    /// Applies a command to the state.
    ///
    /// This method must be deterministic: it must not depend on clocks, randomness or `HashMap` iteration
    /// order. Commands are replayed after a restart. If this method panics, every voter stops at that
    /// command.
    fn apply(&mut self, command: Self::Command) -> Self::Outcome;

    /// Responds to a query.
    fn query(&self, query: Self::Query) -> Self::Answer;
}
