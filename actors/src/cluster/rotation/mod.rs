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

use crate::context::actor_messages::{MemberCommand, Response, ToTransport};
use crate::joining::JoiningContext;
use crate::messaging::responses::{AwaitedResponse, poll_first};
use crate::metrics::DropReason;
use crate::runtime::{Core, ResponseSender, after};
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

    /// Returns the report for a cluster-wide change that this node could not start.
    pub(crate) fn impossible(local_id: NodeId, reason: &str) -> Self {
        Self {
            step: Self::NOT_STARTED,
            members: 1,
            acknowledged: 0,
            failed: btree_map([(local_id, reason.to_owned())]),
        }
    }
}

impl std::fmt::Display for Rollout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the step {:?} was applied on {} of {} nodes", self.step, self.acknowledged, self.members)?;
        for (id, reason) in &self.failed {
            write!(f, "; failed on {id}: {reason}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Rollout {}

memberlist_protocol::debug_as_display!(Rollout);

/// Returns the steps that install `key`, encrypt with it, and remove all other keys.
pub(crate) fn steps_to_key(key: Key) -> Vec<RotationCommand> {
    let id = key.id();
    vec![RotationCommand::Install(key), RotationCommand::Use(id), RotationCommand::Keep(id)]
}

/// Returns the steps that accept `label` (`Hear`), send it (`Say`), and reject all other labels (`HearOnly`).
pub(crate) fn steps_to_label(label: &str) -> Vec<RotationCommand> {
    vec![
        RotationCommand::Hear(label.to_owned()),
        RotationCommand::Say(label.to_owned()),
        RotationCommand::HearOnly(label.to_owned()),
    ]
}

/// Returns the steps that enable encryption across the cluster. They succeed only if every node already has this
/// node's primary key.
pub(crate) fn steps_to_encryption(keyring: &Keyring) -> Vec<RotationCommand> {
    let mut steps = Vec::new();
    if let Some(primary_key) = keyring.list().first() {
        // This first step detects a node without the key before anything changes.
        steps.push(RotationCommand::Use(primary_key.id()));
    }
    steps.push(RotationCommand::Seal(EncryptionMode::Outgoing));
    steps.push(RotationCommand::Seal(EncryptionMode::Required));
    steps
}

/// Applies the rotation commands in `steps` to the whole cluster, one after another. Fails if the timeout
/// expires first.
pub(crate) async fn rotate(
    node: Arc<JoiningContext>,
    steps: Vec<RotationCommand>,
    within: Duration,
) -> Result<Rollout, Rollout> {
    let deadline = Instant::from_std(after(within));
    let mut dead_search = dead::Search::new(&node);
    dead_search.before_first_step(deadline).await?;

    let mut report = Rollout::default();
    for (index, command) in steps.iter().enumerate() {
        report = Step::new(&node, command, deadline).run().await;
        if report.acknowledged < report.members {
            return Err(report);
        }
        let is_first_step = index == 0;
        if is_first_step {
            // The first step removes nothing, so this is the last chance to stop for a dead member.
            dead_search.after_first_step(report.step, deadline).await?;
        }
    }
    Ok(report)
}

/// One step of a cluster-wide key or label rotation. The step's command is resent until all members have
/// applied it or the deadline passes. An unresponsive member does not delay the commands to other members.
///
/// A step has up to three stages:
///
/// 1. It sends the command until every member has applied it.
/// 2. It *verifies*, by asking every member for its status again. If a member fails that check, the step returns to
///    the first stage.
/// 3. If the command is a removal, it waits once for gossip about new members, which must then pass the check too.
struct Step<'a> {
    node: &'a Arc<JoiningContext>,
    command: &'a RotationCommand,
    deadline: Instant,
    /// Until the step ends, `acknowledged` counts only the other members.
    report: Rollout,
    /// The members that have confirmed the command. The verification empties this set, and fills it again.
    applied: SortedSet<NodeId>,
    /// Whether the step is in its verification pass, which queries every member's status again.
    /// This pass is needed because a member may have restarted since it applied the step's command.
    is_verifying: bool,
    /// Whether the step has already waited for gossip about recently joined nodes. The step waits only once.
    has_waited_for_gossip: bool,
    /// The requests that await a response, at most one for each member.
    pending: Vec<AwaitedResponse<'a, Response<RotationStatus>>>,
    /// For each member that has not applied the command, the earliest time at which to retry.
    retry_at: SortedMap<NodeId, Instant>,
}

impl<'a> Step<'a> {
    fn new(node: &'a Arc<JoiningContext>, command: &'a RotationCommand, deadline: Instant) -> Self {
        Self {
            node,
            command,
            deadline,
            report: Rollout { step: command.name(), ..Rollout::default() },
            applied: SortedSet::default(),
            is_verifying: false,
            has_waited_for_gossip: false,
            pending: Vec::new(),
            retry_at: SortedMap::default(),
        }
    }

    /// Returns whether the command removes a key or a label. This node applies such a command after all
    /// other members, and any other command before them.
    fn is_removal(&self) -> bool {
        matches!(self.command, RotationCommand::Keep(_) | RotationCommand::HearOnly(_))
    }

    /// Applies the command on all nodes. If it fails on this node first, no peer is asked.
    async fn run(mut self) -> Rollout {
        let node = self.node;
        let local_id = node.core.view.borrow().local().id.clone();
        if !self.is_removal() {
            let local_result = node.shared.credentials.apply(self.command).await;
            if let Err(reason) = local_result {
                self.report.failed.insert(local_id, reason);
                self.report.members = 1 + other_members(&node.core).len();
                return self.report;
            }
        }
        self.run_on_peers(local_id).await
    }

    /// Runs the stages of the step. Each iteration reads the members again, because they may join and leave meanwhile.
    async fn run_on_peers(mut self, local_id: NodeId) -> Rollout {
        let core = &self.node.core;
        let mut view = core.view.follow();
        loop {
            // Mark the view as seen, so that `changed` below waits for a later change.
            drop(view.see());
            let members = other_members(core);
            let remaining: Vec<_> =
                members.iter().filter(|member| !self.applied.contains(&member.id)).collect();
            self.report.members = members.len() + 1;
            self.report.acknowledged = members.len() - remaining.len();

            if remaining.is_empty() {
                let has_next_stage = self.begin_next_stage().await;
                if !has_next_stage {
                    return self.finish(local_id).await;
                }
                continue;
            }

            let now = Instant::now();
            if now >= self.deadline {
                return self.time_out(&remaining, local_id);
            }

            self.send_requests(&remaining, now);
            let next_retry = self.deadline.min(now + RETRY_INTERVAL);
            tokio::select! {
                biased;
                (id, response) = poll_fn(|cx| poll_first(&mut self.pending, cx)) => {
                    self.handle_response(&members, id, response);
                }
                // A member has joined or left.
                _ = view.changed() => {}
                () = sleep_until(next_retry) => {}
            }
        }
    }

    /// Moves on after all members have completed the current stage. Returns false if that stage was the last one.
    async fn begin_next_stage(&mut self) -> bool {
        if !self.is_verifying {
            self.begin_verification();
            return true;
        }
        if self.is_removal() && !self.has_waited_for_gossip {
            self.wait_for_gossip().await;
            return true;
        }
        false
    }

    /// Forgets all responses, so that every member is asked again.
    fn begin_verification(&mut self) {
        self.is_verifying = true;
        self.applied.clear();
        self.retry_at.clear();
        self.pending.clear();
    }

    /// Waits for gossip about a node that may have just joined through a peer, using the key or label that is being
    /// removed.
    async fn wait_for_gossip(&mut self) {
        self.has_waited_for_gossip = true;
        let end = self.deadline.min(Instant::now() + RETRY_INTERVAL);
        sleep_until(end).await;
    }

    /// Sends this step's command to each member in `remaining` whose retry delay has expired. During the
    /// verification pass, sends the status request `Tell` instead.
    fn send_requests(&mut self, remaining: &[&Arc<Member>], now: Instant) {
        for member in remaining {
            let is_at_limit = self.pending.len() >= MAX_CONCURRENT_COMMANDS;
            let is_backing_off = self.retry_at.get(&member.id).is_some_and(|retry_at| *retry_at > now);
            if is_at_limit || is_backing_off || self.is_pending(&member.id) {
                continue;
            }

            let command = if self.is_verifying { RotationCommand::Tell } else { self.command.clone() };
            let response = apply_on_member(self.node.clone(), Arc::clone(member), command, self.deadline);
            self.pending.push((member.id.clone(), Box::pin(response)));
        }
    }

    fn is_pending(&self, id: &NodeId) -> bool {
        self.pending.iter().any(|(pending_id, _)| pending_id == id)
    }

    fn handle_response(&mut self, members: &[Arc<Member>], id: NodeId, response: Response<RotationStatus>) {
        match response {
            // The member's status shows that the command has taken effect.
            Ok(status) if status.follows(self.command) => {
                self.report.failed.remove(&id);
                self.applied.insert(id);
            }
            Ok(status) => {
                let reason = status.refused.unwrap_or_else(|| "the step was not applied".into());
                self.record_failure(id, reason);
            }
            Err(error) => {
                let is_dead =
                    members.iter().any(|member| member.id == id && member.state == MemberState::Dead);
                let reason = if is_dead { format!("member is dead: {error}") } else { error };
                self.record_failure(id, reason);
            }
        }
    }

    /// Records why a member has failed, and arranges that it gets the command again. This ends a verification.
    fn record_failure(&mut self, id: NodeId, reason: String) {
        if self.is_verifying {
            // Return to the first stage. The member has failed only the status check, so it gets the command without a
            // delay.
            self.is_verifying = false;
        } else {
            self.retry_at.insert(id.clone(), Instant::now() + RETRY_INTERVAL);
        }
        self.report.failed.insert(id, reason);
    }

    /// Completes the step after all other members have applied its command, and returns the report. A removal is
    /// applied on this node only now.
    async fn finish(mut self, local_id: NodeId) -> Rollout {
        self.report.failed.clear();
        if self.is_removal() {
            let local_result = self.node.shared.credentials.apply(self.command).await;
            if let Err(reason) = local_result {
                self.report.failed.insert(local_id, reason);
                return self.report;
            }
        }

        // Count this node too.
        self.report.acknowledged += 1;
        self.report
    }

    /// Returns the report of a step that timed out. A member that has failed before keeps that reason.
    fn time_out(mut self, remaining: &[&Arc<Member>], local_id: NodeId) -> Rollout {
        self.report.failed.retain(|id, _| remaining.iter().any(|member| member.id == *id));
        for member in remaining {
            let was_sent = self.is_pending(&member.id);
            let error = if was_sent { "timed out" } else { "timed out before the command was sent" };
            let is_dead = member.state == MemberState::Dead;
            let reason = if is_dead { format!("member is dead: {error}") } else { error.into() };
            self.report.failed.entry(member.id.clone()).or_insert(reason);
        }

        // This node applies a removal last, and any other command first.
        if self.is_removal() {
            self.report.failed.insert(local_id, "waiting for the other nodes".into());
        } else {
            self.report.acknowledged += 1;
        }
        self.report
    }
}

/// Returns all other members that have not left.
fn other_members(core: &Core) -> Vec<Arc<Member>> {
    let view = core.view.borrow();
    let local_id = &view.local().id;
    view.all().filter(|member| member.id != *local_id && member.state != MemberState::Left).cloned().collect()
}

/// Asks a member to apply a rotation command.
///
/// A new encryption key is sent only to members that lack it. A manually installed key is never sent. A
/// member that lacks such a key may be an intruder who knows only the old key.
async fn apply_on_member(
    node: Arc<JoiningContext>,
    member: Arc<Member>,
    command: RotationCommand,
    deadline: Instant,
) -> Response<RotationStatus> {
    if let RotationCommand::Install(key) = &command {
        // `Tell` only asks for the member's status.
        let status = send_rotation_command(&node, member.clone(), RotationCommand::Tell, deadline).await?;
        let has_key = status.follows(&command);
        if has_key {
            return Ok(status);
        }

        let id = key.id();
        if !node.shared.credentials.may_be_sent(id) {
            return Err(format!(
                "the node lacks key {id}, which was installed manually and is never sent; install it on that node"
            ));
        }
    }
    send_rotation_command(&node, member, command, deadline).await
}

async fn send_rotation_command(
    node: &JoiningContext,
    member: Arc<Member>,
    command: RotationCommand,
    deadline: Instant,
) -> Response<RotationStatus> {
    send_command(node, member, |responder| MemberCommand::Rotation(command, responder), deadline).await
}

/// Sends a command to a member through the `Transport` actor, and waits for the response.
async fn send_command<T>(
    node: &JoiningContext,
    member: Arc<Member>,
    build_command: impl FnOnce(ResponseSender<Response<T>>) -> MemberCommand,
    deadline: Instant,
) -> Response<T> {
    let (responder, response) = oneshot::channel();
    let message = ToTransport::Command { member, command: build_command(responder) };
    let is_queued = node.shared.mailboxes.transport.command(message).is_ok();
    if !is_queued {
        node.core.counters.count_drop(DropReason::InboxControl);
        return Err("this node is overloaded or stopping".into());
    }

    match timeout_at(deadline, response).await {
        Ok(Ok(response)) => response,
        Ok(Err(_responder_dropped)) => Err("this node is overloaded or stopping".into()),
        Err(_elapsed) => Err("timed out".into()),
    }
}
