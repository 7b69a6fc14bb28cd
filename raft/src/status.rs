//! The status of a group, for operators.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::group::Group;
use crate::messages::{State, VoterEntry};

/// The status of a Raft group, assembled from the responses of its voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The name of the group.
    pub name: String,
    /// The name of the leader, if it is in contact with a quorum. Reads and writes require a leader.
    pub leader: Option<String>,
    /// The leader's term, or the highest reported term if there is no leader.
    pub term: u64,
    /// The status of each voter in the group, sorted by name. Also includes any other queried node that runs
    /// a voter.
    pub voters: Vec<VoterStatus>,
    /// The sorted names of the nodes that a voter's application lists as voters, but that still have to be
    /// [added](crate::Voters::add) to the group. Empty if there is no leader.
    #[serde(default)]
    pub missing_voters: Vec<String>,
}

/// The state of one voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VoterStatus {
    /// The name of the voter's node.
    pub name: String,
    /// The voter id stored in the voter's file, as 16 hexadecimal digits.
    pub id: Option<String>,
    /// The voter's role in the group.
    pub role: Role,
    /// The voter's current term, if the voter responded.
    pub term: Option<u64>,
    /// The voter's log indexes, if the voter responded and has a log.
    pub log: Option<Log>,
    /// The number of entries in the leader's log that this voter has not acknowledged yet. It is `None` if
    /// there is no leader.
    pub lag: Option<u64>,
    /// A description of the problem that affects the voter, if any.
    pub problem: Option<String>,
}

/// Positions in a voter's log. Indexes start at 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Log {
    /// The index of the first retained entry. Earlier entries have been compacted into the snapshot.
    pub first: u64,
    /// The index of the last entry.
    pub last: u64,
    /// The term of the last entry.
    pub last_term: u64,
    /// The index of the last entry applied to the state machine.
    pub applied: Option<u64>,
}

/// The role of a node in a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    /// The node is the leader, as far as it knows.
    Leader,
    /// The node votes and replicates the leader's log.
    Follower,
    /// The node is requesting votes to become the leader.
    Candidate,
    /// The node is catching up on the log before it becomes a voter.
    Learner,
    /// The node is not in the group's membership, because it has not been added yet or has been removed.
    Spare,
    /// The voter stopped with an error and will be restarted.
    Failed,
    /// The node did not respond.
    #[doc(alias = "unresponsive")]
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

/// The state of each queried node by name, or the reason why the node has not reported it.
type Responses = BTreeMap<String, Result<State, String>>;

impl Status {
    /// Builds the group's status by querying the named nodes. If their responses mention other voters, those
    /// voters are queried too.
    pub(crate) async fn gather(group: &Group, names: Vec<String>, within: Duration) -> Self {
        let mut responses = inquire_all(group, names, within).await;

        let mut further_names = BTreeSet::new();
        if let Some((_, state)) = best_informed(&responses) {
            further_names.extend(voter_names(state).filter(|name| !responses.contains_key(*name)).cloned());
        }
        responses.extend(inquire_all(group, further_names, within).await);

        Self::from_responses(group.name.to_string(), &responses)
    }

    fn from_responses(name: String, responses: &Responses) -> Self {
        let best = best_informed(responses);
        let best_state = best.map(|(_, state)| state);
        let membership = best_state.map_or(&[][..], |state| &state.voters);

        let mut voters = Vec::new();
        for (node, response) in responses {
            // An application's configuration may still name former voters, which need not respond.
            // If no node has responded, any of them may be a voter.
            let may_be_voter = best_state.is_none_or(|state| voter_names(state).any(|voter| voter == node));
            if response.is_ok() || may_be_voter {
                voters.push(VoterStatus::new(node, response, membership));
            }
        }

        match best {
            Some((leader, state)) if state.is_leader => {
                let missing_voters = missing_voters(responses, state);
                Self { name, leader: Some(leader.clone()), term: state.term, voters, missing_voters }
            }
            _ => {
                let term = responses.values().flatten().map(|state| state.term).max().unwrap_or(0);
                Self { name, leader: None, term, voters, missing_voters: Vec::new() }
            }
        }
    }
}

async fn inquire_all(group: &Group, names: impl IntoIterator<Item = String>, within: Duration) -> Responses {
    let inquiries = names.into_iter().map(|name| async move {
        let response = group.inquire(&name, within).await;
        (name, response)
    });
    join_all(inquiries).await.into_iter().collect()
}

/// Returns the nodes that an application lists as voters (`initial_voters`), but the leader's membership lacks.
///
/// A voter that has been replaced is not missing, although applications list it until they are updated. A node
/// therefore counts only if the group is smaller than the list, or if the node runs a voter without a log, which is
/// waiting to be added.
fn missing_voters(responses: &Responses, leader: &State) -> Vec<String> {
    let members: BTreeSet<_> = leader.voters.iter().map(|voter| &voter.name).collect();
    let has_no_log = |name: &String| matches!(responses.get(name), Some(Ok(state)) if state.group.is_none());

    let mut missing = BTreeSet::new();
    for State { initial_voters, .. } in responses.values().flatten() {
        let is_group_smaller = members.len() < initial_voters.len();
        let absent = initial_voters.iter().filter(|name| !members.contains(name));
        missing.extend(absent.filter(|name| is_group_smaller || has_no_log(name)));
    }
    missing.into_iter().cloned().collect()
}

/// Returns the leader's response. If no leader responded, returns the response that has the most recent group
/// membership.
fn best_informed(responses: &Responses) -> Option<(&String, &State)> {
    let states = responses.iter().filter_map(|(name, response)| Some((name, response.as_ref().ok()?)));
    // Prefer, in this order: a leader, the leader with the higher term, a voter with a log, and the more recent
    // membership.
    states.max_by_key(|(_, state)| {
        let term_as_leader = state.is_leader.then_some(state.term);
        let has_log = state.group.is_some();
        (term_as_leader, has_log, state.membership_index)
    })
}

/// Returns the names of the group's voters as reported in `state`, or the configured initial voters if
/// `state` has no membership yet.
fn voter_names(state: &State) -> impl Iterator<Item = &String> {
    let fallback = if state.voters.is_empty() { &state.initial_voters[..] } else { &[] };
    state.voters.iter().map(|voter| &voter.name).chain(fallback)
}

impl VoterStatus {
    /// Combines a node's own response with its entry in the group's `membership`, which the best informed voter
    /// has reported. If they disagree on whether the node belongs to the group, the membership decides.
    fn new(name: &str, response: &Result<State, String>, membership: &[VoterEntry]) -> Self {
        let state = response.as_ref().ok();
        // A node with a new file has a new voter id, so only its name matches the membership.
        let entry_by_id = state.and_then(|state| membership.iter().find(|entry| entry.id == state.id));
        let entry_by_name = membership.iter().find(|entry| entry.name == name);

        let (role, problem) = match response {
            Err(why) => (Role::Silent, Some(why.clone())),
            Ok(state) if state.role == Role::Failed => (Role::Failed, state.problem.clone()),
            // A learner that has not received any entries yet.
            Ok(state) if entry_by_id.is_some() && state.role == Role::Spare => (Role::Learner, None),
            Ok(state) if entry_by_id.is_some() => (state.role, state.problem.clone()),
            Ok(_) if entry_by_name.is_some() => {
                (Role::Spare, Some("its file has a different voter id than the group expects".to_owned()))
            }
            // A voter does not always learn that it was removed.
            Ok(state) => (Role::Spare, state.problem.clone()),
        };

        let entry = entry_by_id.or(entry_by_name);
        let id = state.map(|state| state.id).or(entry.map(|entry| entry.id));
        let running_state = state.filter(|state| state.role != Role::Failed);
        Self {
            name: name.to_owned(),
            id: id.map(|id| format!("{id:016x}")),
            role,
            term: running_state.map(|state| state.term),
            log: state.and_then(|state| state.log),
            lag: entry.and_then(|entry| entry.lag),
            problem,
        }
    }
}
