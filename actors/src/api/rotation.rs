//! Key rotation, and changes of the label or the encryption mode of a whole cluster, step by step.
//!
//! A rotation has steps such as: all nodes accept the new key too; all encrypt with it; all remove the
//! others. No node is cut off as long as all nodes have applied a step before the next one begins. So a
//! step that fails at a single member ends the rotation, with that member's name. Dead members must be
//! able to come back: the first step, which removes nothing, also fails as long as any member knows a
//! dead one.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::keyring::{EncryptionMode, Key};
use memberlist_protocol::membership::{Member, MemberState, NodeId};
use memberlist_protocol::wire::key_rotation::{RotationCommand, RotationStatus};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::actor_messages::{Answer, MemberCommand, ToTransport};
use crate::metrics::DropReason;
use crate::node_context::NodeShared;
use crate::runtime::{Reply, after};
use crate::security::keyring::Keyring;
use crate::send_queues::answers::{PendingAnswer, poll_first};

pub(crate) mod dead;

/// The most members that get a command at once.
const AT_ONCE: usize = 64;

/// The pause before a command is repeated to members that have not applied it.
const PAUSE: Duration = Duration::from_millis(500);

/// The result of a key rotation, or of another change of the whole cluster.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rollout {
    /// The last step that was tried: "install", "use", "remove" of a key; "hear", "say", "hear only" of a label;
    /// "seal", "require seals".
    pub step: &'static str,
    /// The number of nodes that have to apply the step, this one included: all members except those
    /// that have left. Dead members count, even those that only other members have known, because they
    /// may come back. Declare those that will not come back to have left
    /// ([`Cluster::force_leave`](crate::Cluster::force_leave)).
    pub members: usize,
    /// The number of nodes that have applied it.
    pub acknowledged: usize,
    /// The nodes that have not applied it, with the reasons.
    pub failed: BTreeMap<NodeId, String>,
}

impl Rollout {
    /// The result of a change that this node could not begin.
    pub(crate) fn impossible(local: NodeId, why: &str) -> Self {
        Self { step: "nothing", members: 1, acknowledged: 0, failed: [(local, why.to_owned())].into() }
    }
}

impl std::fmt::Display for Rollout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the step {:?} was applied on {} of {} nodes", self.step, self.acknowledged, self.members)?;
        self.failed.iter().try_for_each(|(id, why)| write!(f, "; not on {id}: {why}"))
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

/// The steps to encryption, for a cluster whose nodes have the key in use here, but do not encrypt yet.
pub(crate) fn to_encryption(keyring: &Keyring) -> Vec<RotationCommand> {
    let steps = [EncryptionMode::Outgoing, EncryptionMode::Required].map(RotationCommand::Seal);
    // A node without the key is found before anything changes.
    let key = keyring.list().first().map(|key| RotationCommand::Use(key.id()));
    key.into_iter().chain(steps).collect()
}

/// Takes the cluster through `steps` before the time-out.
pub(crate) async fn rotate(
    node: Arc<NodeShared>,
    steps: Vec<RotationCommand>,
    within: Duration,
) -> Result<Rollout, Rollout> {
    let deadline = Instant::from_std(after(within));
    let mut report = Rollout::default();
    for (i, command) in steps.iter().enumerate() {
        report = Step::new(&node, command, deadline).run().await;
        if report.acknowledged == report.members && i == 0 {
            report = dead::check(&node, report, deadline).await;
        }
        if report.acknowledged < report.members {
            return Err(report);
        }
    }
    Ok(report)
}

/// One step of a rotation: a command that is repeated to each member until all have applied it, or time
/// is up. A member that does not answer does not delay the others.
struct Step<'a> {
    node: &'a Arc<NodeShared>,
    command: &'a RotationCommand,
    deadline: Instant,
    report: Rollout,
    /// The members that have applied the command.
    applied: BTreeSet<NodeId>,
    /// True while each member is asked once more for its status: one may have restarted meanwhile.
    verifying: bool,
    /// True once newcomers had the time to become known here.
    settled: bool,
    pending: Vec<PendingAnswer<'a, Answer<RotationStatus>>>,
    /// The earliest time for the next request to a member that has not applied the command.
    retry_at: BTreeMap<NodeId, Instant>,
}

impl<'a> Step<'a> {
    fn new(node: &'a Arc<NodeShared>, command: &'a RotationCommand, deadline: Instant) -> Self {
        let report = Rollout { step: command.name(), ..Rollout::default() };
        let (applied, retry_at, pending) = Default::default();
        Self { node, command, deadline, report, applied, verifying: false, settled: false, pending, retry_at }
    }

    /// True if the command removes something. Then this node applies it only after all others.
    fn removes(&self) -> bool {
        matches!(self.command, RotationCommand::Keep(_) | RotationCommand::HearOnly(_))
    }

    async fn run(mut self) -> Rollout {
        let (node, local) = (self.node, self.node.view.borrow().local().id.clone());
        if !self.removes()
            && let Err(why) = node.credentials.apply(self.command).await
        {
            self.report.failed.insert(local, why);
            self.report.members = 1 + others(node).len();
            return self.report;
        }
        let mut changes = node.view.follow();
        loop {
            drop(changes.see());
            let members = others(node);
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
                // A node may have joined elsewhere with what was just removed, and be known here in a moment.
                sleep_until(self.deadline.min(Instant::now() + PAUSE)).await;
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
                () = sleep_until(self.deadline.min(now + PAUSE)) => {}
            }
        }
    }

    /// Sends the command, or a request for the status, to members that are due.
    fn ask(&mut self, missing: &[&Arc<Member>], now: Instant) {
        for member in missing {
            let waits = self.retry_at.get(&member.id).is_some_and(|then| *then > now);
            if self.pending.len() < AT_ONCE && !waits && self.pending.iter().all(|(id, _)| *id != member.id) {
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
            Ok(status) => status.refused.unwrap_or_else(|| "it has not followed".into()),
            Err(why) => {
                let dead = members.iter().any(|m| m.id == id && m.state == MemberState::Dead);
                if dead { format!("dead, and {why}") } else { why }
            }
        };
        // A member that was only asked for its status gets the command at once.
        if !std::mem::take(&mut self.verifying) {
            self.retry_at.insert(id.clone(), Instant::now() + PAUSE);
        }
        self.report.failed.insert(id, why);
    }

    /// The report of a step that all other members have applied.
    async fn finish(mut self, local: NodeId) -> Rollout {
        self.report.failed.clear();
        match if self.removes() { self.node.credentials.apply(self.command).await } else { Ok(()) } {
            Ok(()) => self.report.acknowledged += 1,
            Err(why) => drop(self.report.failed.insert(local, why)),
        }
        self.report
    }

    /// The report of a step that some members have not applied in time.
    fn time_out(mut self, missing: &[&Arc<Member>], local: NodeId) -> Rollout {
        self.report.failed.retain(|id, _| missing.iter().any(|member| member.id == *id));
        for member in missing {
            let asked = self.pending.iter().any(|(id, _)| *id == member.id);
            let why = if asked { "no answer in time" } else { "it was not asked in time" };
            let why = if member.state == MemberState::Dead { format!("dead, and {why}") } else { why.into() };
            self.report.failed.entry(member.id.clone()).or_insert(why);
        }
        if self.removes() {
            self.report.failed.insert(local, "it waits for the others".into());
        } else {
            self.report.acknowledged += 1;
        }
        self.report
    }
}

/// All members except this one and those that have left.
fn others(node: &NodeShared) -> Vec<Arc<Member>> {
    let view = node.view.borrow();
    let local = &view.local().id;
    view.all().filter(|m| m.id != *local && m.state != MemberState::Left).cloned().collect()
}

/// Asks a member to apply a command. A key is sent only to members that do not have it, and not at all
/// if it was installed by hand: a member without it may then be an intruder who knows only the old one.
async fn ask(
    node: Arc<NodeShared>,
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
        if !node.credentials.may_be_sent(id) {
            let why = "which was installed by hand here: install it there";
            return Err(format!("it does not have the key {id}, {why}"));
        }
    }
    send_command(&node, member, command, deadline).await
}

async fn send_command(
    node: &NodeShared,
    member: Arc<Member>,
    command: RotationCommand,
    deadline: Instant,
) -> Answer<RotationStatus> {
    send(node, member, |reply| MemberCommand::Rotation(command, reply), deadline).await
}

async fn send<T>(
    node: &NodeShared,
    member: Arc<Member>,
    request: impl FnOnce(Reply<Answer<T>>) -> MemberCommand,
    deadline: Instant,
) -> Answer<T> {
    let (reply, answer) = oneshot::channel();
    if node.mailboxes.transport.command(ToTransport::Command { member, command: request(reply) }).is_err() {
        node.counters.drop(DropReason::InboxControl);
        return Err("this node is busy, or stops".into());
    }
    match timeout_at(deadline, answer).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) => Err("this node is busy, or stops".into()),
        Err(_) => Err("no answer in time".into()),
    }
}
