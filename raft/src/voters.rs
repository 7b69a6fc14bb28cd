//! The handle of a group's voters: calls to their leader, changes of their list, their status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{AskError, Cause, Cluster, NotSent, SendError};
use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::error::RaftError;
use crate::group::{Group, inquire};
use crate::messages::{Call, Failure};
use crate::schemas::Part;
use crate::search::{Leader, Search};
use crate::status::Status;
use crate::type_check::{TypeCheck, TypeError};

/// The pause before a call is repeated.
const PAUSE: Duration = Duration::from_millis(10);

/// After a removal with an unknown outcome, how long and how often the leader is asked for its list of voters.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The longest time limit. A longer one could overflow the clock.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);

/// The voters of one group, as any node of the cluster reaches them. Clones share what they know of
/// the leader. It does not keep the node running.
#[derive(Clone, Debug)]
pub struct Voters {
    pub(crate) search: Arc<Search>,
}

/// The end of one attempt at a call, without a result.
enum Miss {
    /// The call has no effect.
    Never(String),
    /// The call may have arrived.
    Unknown(String),
    Refused(String),
}

impl Voters {
    pub(crate) fn new(group: Group, names: BTreeSet<String>) -> Self {
        Self { search: Arc::new(Search::new(group, names)) }
    }

    /// Finds the voters of the group with that name by asking each member of the cluster, for at most
    /// `within`. `None` if no voter answers. This is for tools: a program knows its voters' names.
    pub async fn find(node: &Cluster, name: &str, within: Duration) -> Option<Self> {
        let group = Group::new(node, name);
        let answers = group.inquire_of_all(within).await.into_iter();
        let names: BTreeSet<_> = answers.filter_map(|(name, answer)| answer.ok().map(|_| name)).collect();
        (!names.is_empty()).then(|| Self::new(group, names))
    }

    /// Asks each voter for its state. One that does not answer `within` that time is
    /// [`Silent`](crate::Role::Silent); voters that this handle did not know of are asked after the others.
    pub async fn status(&self, within: Duration) -> Status {
        Status::gather(&self.search.group, self.search.names(), within).await
    }

    /// Makes the node `new` a voter in place of `old`, which need not run. `new` has to run a
    /// `Voter` with a new file, and gets the log before it gets its vote.
    ///
    /// # Errors
    /// [`RaftError::Refused`] if `old` is no voter, `new` is one already or is not ready, another change
    /// is under way, or no majority of the new voters answers. After [`RaftError::Unknown`],
    /// [`status`](Self::status) tells.
    pub async fn replace(&self, old: &str, new: &str, within: Duration) -> Result<(), RaftError> {
        self.change(Some(old), Some(new), within).await
    }

    /// Makes one more node a voter, as [`replace`](Self::replace) does.
    ///
    /// # Errors
    /// As [`replace`](Self::replace).
    pub async fn add(&self, name: &str, within: Duration) -> Result<(), RaftError> {
        self.change(None, Some(name), within).await
    }

    /// Takes its vote from a node.
    ///
    /// # Errors
    /// As [`replace`](Self::replace).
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
        let until = Instant::now() + within.min(LONGEST);
        let result = self.call(&call, None, within).await.map(drop);
        // A leader that removes itself may be succeeded before it answers, although nothing has failed.
        if let (Err(RaftError::Unknown(_)), Some(removed)) = (&result, remove.filter(|_| remove != add)) {
            let until = until.min(Instant::now() + REMOVAL_CHECK_TIMEOUT);
            if timeout_at(until, self.wait_for_removal(removed, add)).await == Ok(true) {
                return Ok(());
            }
        }
        result
    }

    /// Waits until the leader lists `added`, and no longer lists `removed`. A voter leaves the list only after the
    /// joint configuration is committed, so the change is then final. Returns false if no leader can be found.
    async fn wait_for_removal(&self, removed: &str, added: Option<&str>) -> bool {
        while let Ok(leader) = self.search.leader().await {
            match inquire(&leader.peer, REMOVAL_CHECK_TIMEOUT / 2).await {
                Ok(state) if state.is_in_charge => {
                    let is_listed = |name: &str| state.seats.iter().any(|seat| seat.name == name);
                    if !is_listed(removed) && added.is_none_or(is_listed) {
                        return true;
                    }
                }
                _ => self.search.doubt(&leader),
            }
            sleep(REMOVAL_CHECK_INTERVAL).await;
        }
        false
    }

    /// Has the leader answer a call. It is repeated only where that cannot let it take effect twice.
    pub(crate) async fn call(
        &self,
        call: &Call,
        types: Option<&TypeCheck>,
        within: Duration,
    ) -> Result<Bytes, RaftError> {
        let until = Instant::now() + within.min(LONGEST);
        loop {
            let leader = match timeout_at(until, self.search.leader()).await {
                Ok(leader) => leader.map_err(RaftError::Refused)?,
                Err(_) => return Err(RaftError::Unavailable(self.search.why_none())),
            };
            let of_leader = |why| format!("the leader {}: {why}", leader.peer.id().name());
            let why = match self.attempt(&leader, call, types, until).await {
                Ok(result) => return Ok(result),
                Err(Miss::Refused(why)) => return Err(RaftError::Refused(why)),
                Err(Miss::Unknown(why)) if !matches!(call, Call::Read(_)) => {
                    return Err(RaftError::Unknown(of_leader(why)));
                }
                Err(Miss::Never(why) | Miss::Unknown(why)) => why,
            };
            sleep_until(until.min(Instant::now() + PAUSE)).await;
            if Instant::now() >= until {
                return Err(RaftError::Unavailable(of_leader(why)));
            }
        }
    }

    /// Compares the types of a call and of its result with the leader's, before the call can have any effect.
    async fn check_types(
        &self,
        leader: &Leader,
        call: &Call,
        types: &TypeCheck,
        until: Instant,
    ) -> Result<(), Miss> {
        let parts = match call {
            Call::Write(_) => [Part::Command, Part::Outcome],
            Call::Read(_) => [Part::Query, Part::Answer],
            Call::Change { .. } => return Ok(()),
        };
        let checked = tokio::select! {
            biased;
            checked = types.require(&leader.peer, &parts, until.saturating_duration_since(Instant::now())) => checked,
            () = self.search.successor(leader) => return Err(Failure::NotLeader.into()),
        };
        checked.map_err(|error| {
            // Also after a refusal: an idle handle may still know a former leader, whose types do not matter.
            self.search.doubt(leader);
            match error {
                TypeError::NoAnswer(why) => Miss::Never(why),
                TypeError::Incompatible(why) => Miss::Refused(why),
            }
        })
    }

    async fn attempt(
        &self,
        leader: &Leader,
        call: &Call,
        types: Option<&TypeCheck>,
        until: Instant,
    ) -> Result<Bytes, Miss> {
        if let Some(types) = types {
            self.check_types(leader, call, types, until).await?;
        }
        let asked = tokio::select! {
            biased;
            asked = leader.peer.ask(call, until.saturating_duration_since(Instant::now())) => asked,
            () = self.search.successor(leader) => {
                return Err(Miss::Unknown("it was succeeded before it answered".to_owned()));
            }
        };
        if let (Call::Read(_), Err(AskError::Reply(why))) = (call, &asked) {
            return Err(Miss::Refused(format!("the answer cannot be sent: {why}")));
        }
        let is_still_leader = match &asked {
            Ok(reply) => {
                reply.seats_index == leader.seats_index && !matches!(reply.result, Err(Failure::NotLeader))
            }
            Err(error) => matches!(
                error,
                AskError::Send(SendError::Full) | AskError::NotSent(NotSent::Never(Cause::Busy))
            ),
        };
        if !is_still_leader {
            self.search.doubt(leader);
            types.inspect(|types| types.forget(&leader.peer));
        }
        Ok(asked?.result?)
    }
}

impl From<Failure> for Miss {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NotLeader => Self::Never("it does not lead any more".to_owned()),
            Failure::Refused(why) => Self::Refused(why),
            Failure::Unknown(why) => Self::Unknown(why),
        }
    }
}

impl From<AskError> for Miss {
    fn from(error: AskError) -> Self {
        let why = error.to_string();
        match error {
            AskError::Send(SendError::Full | SendError::Gone) => Self::Never(why),
            AskError::Send(_) | AskError::NotSent(NotSent::Never(Cause::TooLarge | Cause::Undecodable)) => {
                Self::Refused(why)
            }
            AskError::NotSent(NotSent::Never(_)) => Self::Never(why),
            _ => Self::Unknown(why),
        }
    }
}
