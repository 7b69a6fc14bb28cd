//! The handle for a group's voters: calls to the leader, membership changes and status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{AskError, Cause, Cluster, NotSent, SendError};
use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::error::RaftError;
use crate::group::{Group, inquire};
use crate::messages::{Call, Failure, Reply};
use crate::schemas::Part;
use crate::search::{Leader, Search};
use crate::status::Status;
use crate::type_check::{TypeCheck, TypeError};

/// The delay before a failed request to the leader is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// How long to poll the leader to find out whether a voter was removed. Polling is needed when a removal
/// request ends with an unknown outcome.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The upper limit for timeouts that the application passes in. A longer timeout could overflow `Instant`
/// when the deadline is computed.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A handle to the voters of one Raft group, usable from any node of the cluster.
///
/// Clones share the cached leader. The handle does not keep the node running.
#[derive(Clone, Debug)]
pub struct Voters {
    pub(crate) search: Arc<Search>,
}

/// An error from a single attempt to send a request to the leader.
enum AttemptError {
    /// The call was not executed, and can be retried.
    NotExecuted(String),
    /// The call may have been executed.
    Unknown(String),
    /// The call was refused, or the response to a read cannot be sent. The call is not retried.
    Refused(String),
}

impl Voters {
    pub(crate) fn new(group: Group, names: BTreeSet<String>) -> Self {
        Self { search: Arc::new(Search::new(group, names)) }
    }

    /// Discovers the voters of the named group by querying every cluster member, with the timeout `within`.
    /// Returns `None` if no voter responds.
    ///
    /// This is intended for tools. An application normally knows the names of its voters.
    pub async fn find(node: &Cluster, name: &str, within: Duration) -> Option<Self> {
        let group = Group::new(node, name);
        let responses = group.query_all_voters(within).await;
        let responded = responses.into_iter().filter(|(_, response)| response.is_ok());
        let names: BTreeSet<_> = responded.map(|(name, _)| name).collect();
        (!names.is_empty()).then(|| Self::new(group, names))
    }

    /// Queries every voter and returns the status of the group.
    ///
    /// A voter that does not respond before the timeout `within` is reported as
    /// [`Silent`](crate::Role::Silent). Voters that this handle did not know are queried in a second round.
    pub async fn status(&self, within: Duration) -> Status {
        Status::gather(&self.search.group, self.search.names(), within).await
    }

    /// Replaces the voter `old` with the node `new`.
    ///
    /// `old` does not need to be running. `new` must run a `Voter` with a new file. It catches up on the log
    /// as a learner before it can vote.
    ///
    /// # Errors
    /// Returns [`RaftError::Refused`] in each of these cases:
    ///
    /// - `old` is not a voter.
    /// - `new` is already a voter, or is not ready.
    /// - Another membership change is in progress.
    /// - Fewer than a quorum of the resulting voters respond.
    ///
    /// After [`RaftError::Unknown`], call [`status`](Self::status) to find out whether the change took
    /// effect.
    pub async fn replace(&self, old: &str, new: &str, within: Duration) -> Result<(), RaftError> {
        self.change(Some(old), Some(new), within).await
    }

    /// Adds the named node as a voter. The node must meet the requirements of [`replace`](Self::replace).
    ///
    /// # Errors
    /// Returns the same errors as [`replace`](Self::replace).
    pub async fn add(&self, name: &str, within: Duration) -> Result<(), RaftError> {
        self.change(None, Some(name), within).await
    }

    /// Removes the named node from the voters.
    ///
    /// # Errors
    /// Returns the same errors as [`replace`](Self::replace).
    pub async fn remove(&self, name: &str, within: Duration) -> Result<(), RaftError> {
        self.change(Some(name), None, within).await
    }

    async fn change(
        &self,
        remove: Option<&str>,
        add: Option<&str>,
        within: Duration,
    ) -> Result<(), RaftError> {
        let call = Call::Change { remove: remove.map(str::to_owned), add: add.map(str::to_owned) };
        let deadline = Instant::now() + within.min(MAX_TIMEOUT);
        let result = self.call(&call, None, within).await;

        // A leader that removes itself may be replaced before it responds, even though the change succeeded.
        // The membership then shows the outcome, unless the same name was removed and added.
        if matches!(result, Err(RaftError::Unknown(_)))
            && let Some(removed) = remove
            && remove != add
        {
            let deadline = deadline.min(Instant::now() + REMOVAL_CHECK_TIMEOUT);
            let is_removed = timeout_at(deadline, self.wait_for_removal(removed, add)).await.unwrap_or(false);
            if is_removed {
                return Ok(());
            }
        }
        result.map(drop)
    }

    /// Waits until the leader's membership includes the voter `added` and excludes the voter `removed`.
    /// Returns `false` if no leader can be found.
    ///
    /// A voter is dropped from the membership only after the joint configuration has been committed. The
    /// change is therefore final once `removed` is gone.
    async fn wait_for_removal(&self, removed: &str, added: Option<&str>) -> bool {
        while let Ok(leader) = self.search.leader().await {
            match inquire(&leader.peer, REMOVAL_CHECK_TIMEOUT / 2).await {
                Ok(state) if state.is_leader => {
                    let is_listed = |name: &str| state.voters.iter().any(|voter| voter.name == name);
                    if !is_listed(removed) && added.is_none_or(is_listed) {
                        return true;
                    }
                }
                _ => self.search.invalidate_leader(&leader),
            }
            sleep(REMOVAL_CHECK_INTERVAL).await;
        }
        false
    }

    /// Sends a request to the leader. A failed read is retried. Any other failed request is retried only if
    /// it is known not to have been executed.
    ///
    /// `types` is `None` for a membership change, which uses none of the state machine's types.
    pub(crate) async fn call(
        &self,
        call: &Call,
        types: Option<&TypeCheck>,
        within: Duration,
    ) -> Result<Bytes, RaftError> {
        let deadline = Instant::now() + within.min(MAX_TIMEOUT);
        let is_read = matches!(call, Call::Read(_));
        loop {
            let leader = match timeout_at(deadline, self.search.leader()).await {
                Ok(Ok(leader)) => leader,
                Ok(Err(why)) => return Err(RaftError::Refused(why)),
                Err(_) => return Err(RaftError::Unavailable(self.search.why_no_leader())),
            };

            let name_leader = |why| format!("the leader {}: {why}", leader.peer.name());
            let why = match self.attempt(&leader, call, types, deadline).await {
                Ok(result) => return Ok(result),
                Err(AttemptError::Refused(why)) => return Err(RaftError::Refused(why)),
                Err(AttemptError::Unknown(why)) if !is_read => {
                    return Err(RaftError::Unknown(name_leader(why)));
                }
                Err(AttemptError::NotExecuted(why) | AttemptError::Unknown(why)) => why,
            };

            sleep_until(deadline.min(Instant::now() + RETRY_DELAY)).await;
            if Instant::now() >= deadline {
                return Err(RaftError::Unavailable(name_leader(why)));
            }
        }
    }

    /// Checks that this node and the leader have compatible request and response types. The check runs before
    /// the request is sent, so a mismatch has no side effects.
    async fn check_types(
        &self,
        leader: &Leader,
        call: &Call,
        types: &TypeCheck,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        let parts = match call {
            Call::Write(_) => [Part::Command, Part::Outcome],
            Call::Read(_) => [Part::Query, Part::Answer],
            Call::Change { .. } => return Ok(()),
        };

        let remaining = deadline.saturating_duration_since(Instant::now());
        let result = tokio::select! {
            biased;
            result = types.require(&leader.peer, &parts, remaining) => result,
            () = self.search.successor(leader) => return Err(Failure::NotLeader.into()),
        };
        let Err(error) = result else { return Ok(()) };

        // Forget the leader even after a type mismatch, because an idle handle may have cached a former
        // leader whose types are irrelevant.
        self.search.invalidate_leader(leader);
        match error {
            TypeError::NoAnswer(why) => Err(AttemptError::NotExecuted(why)),
            TypeError::Incompatible(why) => Err(AttemptError::Refused(why)),
        }
    }

    /// Sends the request to `leader` once.
    async fn attempt(
        &self,
        leader: &Leader,
        call: &Call,
        types: Option<&TypeCheck>,
        deadline: Instant,
    ) -> Result<Bytes, AttemptError> {
        if let Some(types) = types {
            self.check_types(leader, call, types, deadline).await?;
        }

        let remaining = deadline.saturating_duration_since(Instant::now());
        let response = tokio::select! {
            biased;
            response = leader.peer.ask(call, remaining) => response,
            () = self.search.successor(leader) => {
                return Err(AttemptError::Unknown("a new leader was elected before it responded".to_owned()));
            }
        };

        // A failed read is normally retried, but a response that cannot be sent would fail again.
        if let Call::Read(_) = call
            && let Err(AskError::Reply(why)) = &response
        {
            return Err(AttemptError::Refused(format!("the answer cannot be sent: {why}")));
        }

        if !is_cached_leader_valid(leader, &response) {
            self.search.invalidate_leader(leader);
            if let Some(types) = types {
                types.forget(&leader.peer);
            }
        }
        Ok(response?.result?)
    }
}

/// Returns `true` if the cached leader and its list of voters remain valid after this response.
fn is_cached_leader_valid(leader: &Leader, response: &Result<Reply, AskError>) -> bool {
    match response {
        Ok(Reply { result: Err(Failure::NotLeader), .. }) => false,
        Ok(response) => response.membership_index == leader.membership_index,
        // Overload says nothing about the leadership.
        Err(AskError::Send(SendError::Full) | AskError::NotSent(NotSent::Never(Cause::Busy))) => true,
        Err(_) => false,
    }
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NotLeader => Self::NotExecuted("no longer the leader".to_owned()),
            Failure::Refused(why) => Self::Refused(why),
            Failure::Unknown(why) => Self::Unknown(why),
        }
    }
}

impl From<AskError> for AttemptError {
    fn from(error: AskError) -> Self {
        let why = error.to_string();
        match error {
            AskError::Send(SendError::Full | SendError::Gone) => Self::NotExecuted(why),
            AskError::Send(_) | AskError::NotSent(NotSent::Never(Cause::TooLarge | Cause::Undecodable)) => {
                Self::Refused(why)
            }
            AskError::NotSent(NotSent::Never(_)) => Self::NotExecuted(why),
            _ => Self::Unknown(why),
        }
    }
}
