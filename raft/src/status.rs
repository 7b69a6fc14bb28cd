//! The status of a group, for operators.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::group::Group;
use crate::messages::{Seat, State};

/// The state of a group, put together from the answers of its voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The name of the group.
    pub name: String,
    /// The voter that leads and hears from a majority. Without one, nothing is read or written.
    pub leader: Option<String>,
    /// The leader's term, or else the highest one.
    pub term: u64,
    /// The voters, and other nodes that were asked and run one, by name.
    pub voters: Vec<VoterStatus>,
}

/// The state of one voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VoterStatus {
    /// The name of its node.
    pub name: String,
    /// The id of its file, in 16 hexadecimal digits.
    pub id: Option<String>,
    /// Its part in the group.
    pub role: Role,
    /// Its term, if it has answered.
    pub term: Option<u64>,
    /// Its log, if it has answered and has one.
    pub log: Option<Log>,
    /// The number of the leader's entries that it has not confirmed, if there is a leader.
    pub lag: Option<u64>,
    /// The reason why it does not work.
    pub problem: Option<String>,
}

/// The indexes of a voter's log, which begin at 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Log {
    /// The first entry that is kept. Earlier ones are in the snapshot.
    pub first: u64,
    /// The last entry.
    pub last: u64,
    /// The term of the last entry.
    pub last_term: u64,
    /// The last entry that the state machine has applied.
    pub applied: Option<u64>,
}

/// The part of a node in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    /// It has won the last election that it knows of.
    Leader,
    /// It votes, and takes the log from a leader.
    Follower,
    /// It stands for election.
    Candidate,
    /// It gets the log, and is about to get a vote.
    Learner,
    /// It has no seat in the group: not yet, or not any more.
    Spare,
    /// It has stopped with an error, and is started again.
    Failed,
    /// It has not answered.
    Silent,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Spare => "spare",
            Self::Failed => "failed",
            Self::Silent => "silent",
        })
    }
}

type Answers = BTreeMap<String, Result<State, String>>;

impl Status {
    /// Asks the nodes with these names, and then those that they name.
    pub(crate) async fn gather(group: &Group, names: Vec<String>, within: Duration) -> Self {
        let ask = async |name: String| {
            let answer = group.inquire(&name, within).await;
            (name, answer)
        };
        let mut answers: Answers = join_all(names.into_iter().map(&ask)).await.into_iter().collect();
        let named = best_informed(&answers).into_iter().flat_map(|(_, state)| listed(state));
        let others: BTreeSet<_> = named.filter(|name| !answers.contains_key(*name)).cloned().collect();
        answers.extend(join_all(others.into_iter().map(&ask)).await);
        Self::of(group.name.to_string(), &answers)
    }

    fn of(name: String, answers: &Answers) -> Self {
        let best = best_informed(answers);
        let leader = best.filter(|(_, state)| state.is_in_charge);
        let seats = best.map_or(&[][..], |(_, state)| &state.seats);
        // Names of former voters stay in programs' settings.
        let matters = |name: &String| best.is_none_or(|(_, state)| listed(state).any(|known| known == name));
        let voters = answers.iter().filter(|(name, answer)| answer.is_ok() || matters(name));
        let highest = answers.values().flatten().map(|state| state.term).max();
        Self {
            name,
            leader: leader.map(|(name, _)| name.clone()),
            term: leader.map(|(_, state)| state.term).or(highest).unwrap_or(0),
            voters: voters.map(|(name, answer)| VoterStatus::of(name, answer, seats)).collect(),
        }
    }
}

/// The answer of the leader, or else of the voter with the latest list.
fn best_informed(answers: &Answers) -> Option<(&String, &State)> {
    let states = answers.iter().filter_map(|(name, answer)| Some((name, answer.as_ref().ok()?)));
    states.max_by_key(|(_, state)| {
        (state.is_in_charge.then_some(state.term), state.group.is_some(), state.seats_index)
    })
}

/// The names of the voters, as one of them knows them.
fn listed(state: &State) -> impl Iterator<Item = &String> {
    let founders = state.founders.iter().filter(|_| state.seats.is_empty());
    state.seats.iter().map(|seat| &seat.name).chain(founders)
}

impl VoterStatus {
    fn of(name: &str, answer: &Result<State, String>, seats: &[Seat]) -> Self {
        let state = answer.as_ref().ok();
        let named = seats.iter().find(|seat| seat.name == name);
        let own = state.and_then(|state| seats.iter().find(|seat| seat.id == state.id));
        let (role, problem) = match answer {
            Err(why) => (Role::Silent, Some(why.clone())),
            Ok(state) if state.role == Role::Failed => (Role::Failed, state.problem.clone()),
            // A learner before its first entries.
            Ok(state) if own.is_some() && state.role == Role::Spare => (Role::Learner, None),
            Ok(state) if own.is_some() => (state.role, state.problem.clone()),
            Ok(_) if named.is_some() => {
                (Role::Spare, Some("its file is not the one that the group knows".to_owned()))
            }
            // A voter does not always learn that it was removed.
            Ok(state) => (Role::Spare, state.problem.clone()),
        };
        let seat = own.or(named);
        Self {
            name: name.to_owned(),
            id: state.map(|state| state.id).or(seat.map(|seat| seat.id)).map(|id| format!("{id:016x}")),
            role,
            term: state.filter(|_| role != Role::Failed).map(|state| state.term),
            log: state.and_then(|state| state.log),
            lag: seat.and_then(|seat| seat.lag),
            problem,
        }
    }
}
