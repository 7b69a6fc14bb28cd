//! The state on which the voters of a group agree.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A state that each voter of a group keeps in memory, and changes by the same commands in the same
/// order. It begins as its default.
///
/// The state and its commands are stored in the encoding of
/// [messages](actix_memberlist::PeerMessage), which does not describe fields. So their types must not
/// change, except that an enum may get variants at its end. Use a new variant only once all voters know
/// it: a voter that cannot read a command stops at it.
///
/// The types are compared with those in a voter's file and on other nodes. After a change that could
/// give wrong values, the voter does not start or the call is refused, and the error names the field.
///
/// Both methods run on the voter's thread, where they must not block.
pub trait StateMachine: Default + Serialize + DeserializeOwned + Send + 'static {
    /// The name of the group. Each state machine of a cluster needs its own.
    const NAME: &'static str;

    /// A change of the state.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command, for its writer.
    type Outcome: Serialize + DeserializeOwned;
    /// A question about the state.
    type Query: Serialize + DeserializeOwned;
    /// The result of a query.
    type Answer: Serialize + DeserializeOwned;

    /// Applies a command. The effect must follow from the state and the command alone: no clock, no
    /// chance, no order of a `HashMap`. It is applied again after a restart, and if it panics, each
    /// voter stops at it.
    fn apply(&mut self, command: Self::Command) -> Self::Outcome;

    /// Answers a query.
    fn query(&self, query: Self::Query) -> Self::Answer;
}
