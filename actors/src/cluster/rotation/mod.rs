//! Coordinates a cluster-wide change of the key, the label or the encryption mode.
//!
//! A key rotation, for example, has three steps: install the new key, encrypt with it, and remove the old
//! keys. To stay connected, every node must apply a step before the next step begins. So if a step fails on
//! any member, the rotation ends, and the report names that member.
//!
//! A member that is dead during the change would be unable to rejoin afterwards. So if any member knows of a
//! dead member, the change fails before or at its first step. Nothing has been removed at that point.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet, btree_map};
use memberlist_protocol::keyring::{EncryptionMode, Key};
use memberlist_protocol::membership::{Member, MemberState, NodeId};
use memberlist_protocol::wire::key_rotation::{RotationCommand, RotationStatus};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::context::actor_messages::{Answer, MemberCommand, ToTransport};
use crate::joining::JoiningNode;
use crate::messaging::answers::{PendingAnswer, poll_first};
use crate::metrics::DropReason;
use crate::runtime::{Core, Reply, after};
use crate::security::keyring::Keyring;

pub(crate) mod dead;

/// Maximum number of rotation commands that may be awaiting a response at the same time.
const MAX_CONCURRENT_COMMANDS: usize = 64;

/// The delay before a rotation command is resent to a member that has not applied it.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a key rotation or another cluster-wide change.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rollout {
    /// The last step that was attempted.
    ///
    /// - Key rotation: `"install"`, `"use"`, `"remove"`.
    /// - Label change: `"hear"` (accept the new label), `"say"` (send it), `"hear only"` (reject other
    ///   labels).
    /// - Enabling encryption: `"use"`, `"seal"` (encrypt outgoing traffic), `"require seals"` (reject
    ///   plaintext).
    /// - `"nothing"` if the change could not be started. No node has changed.
    pub step: &'static str,
    /// The number of nodes that must apply the reported step. This includes this node and all members that
    /// have not left.
    ///
    /// Dead members are included because they may rejoin. This also applies to dead members that are known
    /// only to this node's peers. Use [`Cluster::force_leave`](crate::Cluster::force_leave) for members that
    /// will not return.
    pub members: usize,
    /// The number of nodes that have applied the step.
    pub acknowledged: usize,
    /// The nodes that have not applied the step, each with the reason.
    pub failed: BTreeMap<NodeId, String>,
}

impl Rollout {
    const NOT_STARTED: &str = "nothing";

    /// Returns the report for a cluster-wide change that this node could not start. `why` is the reason.
    pub(crate) fn impossible(local: NodeId, why: &str) -> Self {
        Self {
            step: Self::NOT_STARTED,
            members: 1,
            acknowledged: 0,
            failed: btree_map([(local, why.to_owned())]),
        }
    }
}

impl std::fmt::Display for Rollout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the step {:?} was applied on {} of {} nodes", self.step, self.acknowledged, self.members)?;
        self.failed.iter().try_for_each(|(id, why)| write!(f, "; failed on {id}: {why}"))
    }
}

impl std::error::Error for Rollout {}

memberlist_protocol::debug_as_display!(Rollout);

pub(crate) fn to_key(key: Key) -> Vec<RotationCommand> {
    let id = key.id();
    vec![RotationCommand::Install(key), RotationCommand::Use(id), RotationCommand::Keep(id)]
}

pub(crate) fn to_label(label: &str) -> Vec<RotationCommand> {
    [RotationCommand::Hear, RotationCommand::Say, RotationCommand::HearOnly]
        .map(|command| command(label.to_owned()))
        .into()
}

/// Returns the commands that enable encryption across the cluster, in order. The commands succeed only if
/// every node already has this node's primary key.
pub(crate) fn to_encryption(keyring: &Keyring) -> Vec<RotationCommand> {
    let steps = [EncryptionMode::Outgoing, EncryptionMode::Required].map(RotationCommand::Seal);
    // This first step detects a node without the key before anything changes.
    let key = keyring.list().first().map(|key| RotationCommand::Use(key.id()));
    key.into_iter().chain(steps).collect()
}

/// Applies the rotation commands in `steps` to the whole cluster, one after another. Fails if the timeout
/// expires first.
pub(crate) async fn rotate(
    node: Arc<JoiningNode>,
    steps: Vec<RotationCommand>,
    within: Duration,
) -> Result<Rollout, Rollout> {
    let deadline = Instant::from_std(after(within));
    let mut report = Rollout::default();
    let mut search = dead::Search::new(&node);
    search.before_first_step(deadline).await?;
    for (i, command) in steps.iter().enumerate() {
        report = Step::new(&node, command, deadline).run().await;
        if report.acknowledged < report.members {
            return Err(report);
        }
        if i == 0 {
            search.complete(report.step, deadline).await?;
        }
    }
    Ok(report)
}

/// One step of a cluster-wide key or label rotation. The step's command is resent until all members have
/// applied it or the deadline passes. An unresponsive member does not delay the commands to other members.
struct Step<'a> {
    node: &'a Arc<JoiningNode>,
    command: &'a RotationCommand,
    deadline: Instant,
    report: Rollout,
    /// The members that have applied the command.
    applied: SortedSet<NodeId>,
    /// Whether this rotation step is in its verification pass, which queries every member's status again.
    /// This pass is needed because a member may have restarted since it applied the step's command.
    verifying: bool,
    /// Whether this rotation step has already waited for gossip about recently joined nodes to arrive. The
    /// step waits only once.
    settled: bool,
    pending: Vec<PendingAnswer<'a, Answer<RotationStatus>>>,
    /// For each member that has not applied the command, the earliest time at which to retry.
    retry_at: SortedMap<NodeId, Instant>,
}

impl<'a> Step<'a> {
    fn new(node: &'a Arc<JoiningNode>, command: &'a RotationCommand, deadline: Instant) -> Self {
        let report = Rollout { step: command.name(), ..Rollout::default() };
        let (applied, retry_at, pending) = Default::default();
        Self { node, command, deadline, report, applied, verifying: false, settled: false, pending, retry_at }
    }

    /// Returns whether the command removes a key or a label. This node applies such a command only after all
    /// other members have applied it.
    fn removes(&self) -> bool {
        matches!(self.command, RotationCommand::Keep(_) | RotationCommand::HearOnly(_))
    }

    async fn run(mut self) -> Rollout {
        let (node, local) = (self.node, self.node.core.view.borrow().local().id.clone());
        if !self.removes()
            && let Err(why) = node.shared.credentials.apply(self.command).await
        {
            self.report.failed.insert(local, why);
            self.report.members = 1 + others(&node.core).len();
            return self.report;
        }
        let mut changes = node.core.view.follow();
        loop {
            drop(changes.see());
            let members = others(&node.core);
            let missing: Vec<_> =
                members.iter().filter(|member| !self.applied.contains(&member.id)).collect();
            self.report.members = members.len() + 1;
            self.report.acknowledged = members.len() - missing.len();
            if missing.is_empty() && !self.verifying {
                self.verifying = true;
                self.applied.clear();
                self.retry_at.clear();
                self.pending.clear();
                continue;
            }
            if missing.is_empty() && self.removes() && !std::mem::replace(&mut self.settled, true) {
                // A node may have just joined through a peer, using the key or label that is being removed.
                // Wait for gossip about that node to arrive.
                sleep_until(self.deadline.min(Instant::now() + RETRY_INTERVAL)).await;
                continue;
            }
            if missing.is_empty() {
                return self.finish(local).await;
            }
            let now = Instant::now();
            if now >= self.deadline {
                return self.time_out(&missing, local);
            }
            self.ask(&missing, now);
            tokio::select! {
                biased;
                (id, answer) = poll_fn(|cx| poll_first(&mut self.pending, cx)) => self.handle(&members, id, answer),
                // A member has joined or left.
                _ = changes.changed() => {}
                () = sleep_until(self.deadline.min(now + RETRY_INTERVAL)) => {}
            }
        }
    }

    /// Sends this step's command to each member in `missing` whose retry delay has expired. During the
    /// verification pass, sends a status request instead.
    fn ask(&mut self, missing: &[&Arc<Member>], now: Instant) {
        for member in missing {
            let waits = self.retry_at.get(&member.id).is_some_and(|then| *then > now);
            if self.pending.len() < MAX_CONCURRENT_COMMANDS
                && !waits
                && self.pending.iter().all(|(id, _)| *id != member.id)
            {
                let command = if self.verifying { RotationCommand::Tell } else { self.command.clone() };
                let answer = Box::pin(ask(self.node.clone(), Arc::clone(member), command, self.deadline));
                self.pending.push((member.id.clone(), answer));
            }
        }
    }

    fn handle(&mut self, members: &[Arc<Member>], id: NodeId, answer: Answer<RotationStatus>) {
        let why = match answer {
            Ok(status) if status.follows(self.command) => {
                self.report.failed.remove(&id);
                self.applied.insert(id);
                return;
            }
            Ok(status) => status.refused.unwrap_or_else(|| "the step was not applied".into()),
            Err(why) => {
                let dead = members.iter().any(|m| m.id == id && m.state == MemberState::Dead);
                if dead { format!("member is dead: {why}") } else { why }
            }
        };
        // If the member failed only the status check, resend the command without a delay.
        if !std::mem::take(&mut self.verifying) {
            self.retry_at.insert(id.clone(), Instant::now() + RETRY_INTERVAL);
        }
        self.report.failed.insert(id, why);
    }

    /// Completes a rotation step after all other members have applied its command, and returns the step's
    /// report.
    async fn finish(mut self, local: NodeId) -> Rollout {
        self.report.failed.clear();
        match if self.removes() { self.node.shared.credentials.apply(self.command).await } else { Ok(()) } {
            Ok(()) => self.report.acknowledged += 1,
            Err(why) => drop(self.report.failed.insert(local, why)),
        }
        self.report
    }

    /// Returns the report of a step that timed out.
    fn time_out(mut self, missing: &[&Arc<Member>], local: NodeId) -> Rollout {
        self.report.failed.retain(|id, _| missing.iter().any(|member| member.id == *id));
        for member in missing {
            let asked = self.pending.iter().any(|(id, _)| *id == member.id);
            let why = if asked { "timed out" } else { "timed out before the command was sent" };
            let why =
                if member.state == MemberState::Dead { format!("member is dead: {why}") } else { why.into() };
            self.report.failed.entry(member.id.clone()).or_insert(why);
        }
        if self.removes() {
            self.report.failed.insert(local, "waiting for the other nodes".into());
        } else {
            self.report.acknowledged += 1;
        }
        self.report
    }
}

/// Returns all other members that have not left.
fn others(core: &Core) -> Vec<Arc<Member>> {
    let view = core.view.borrow();
    let local = &view.local().id;
    view.all().filter(|m| m.id != *local && m.state != MemberState::Left).cloned().collect()
}

/// Asks a member to apply a rotation command.
///
/// A new encryption key is sent only to members that lack it. A manually installed key is never sent. A
/// member that lacks such a key may be an intruder who knows only the old key.
async fn ask(
    node: Arc<JoiningNode>,
    member: Arc<Member>,
    command: RotationCommand,
    deadline: Instant,
) -> Answer<RotationStatus> {
    if let RotationCommand::Install(key) = &command {
        let status = send_command(&node, member.clone(), RotationCommand::Tell, deadline).await?;
        if status.follows(&command) {
            return Ok(status);
        }
        let id = key.id();
        if !node.shared.credentials.may_be_sent(id) {
            let why = "which was installed manually and is never sent; install it on that node";
            return Err(format!("the node lacks key {id}, {why}"));
        }
    }
    send_command(&node, member, command, deadline).await
}

async fn send_command(
    node: &JoiningNode,
    member: Arc<Member>,
    command: RotationCommand,
    deadline: Instant,
) -> Answer<RotationStatus> {
    send(node, member, |reply| MemberCommand::Rotation(command, reply), deadline).await
}

async fn send<T>(
    node: &JoiningNode,
    member: Arc<Member>,
    request: impl FnOnce(Reply<Answer<T>>) -> MemberCommand,
    deadline: Instant,
) -> Answer<T> {
    let (reply, answer) = oneshot::channel();
    if node
        .shared
        .mailboxes
        .transport
        .command(ToTransport::Command { member, command: request(reply) })
        .is_err()
    {
        node.core.counters.drop(DropReason::InboxControl);
        return Err("this node is overloaded or stopping".into());
    }
    match timeout_at(deadline, answer).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) => Err("this node is overloaded or stopping".into()),
        Err(_) => Err("timed out".into()),
    }
}
