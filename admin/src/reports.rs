//! The status reports that nodes exchange, so that one node can compare the views, keys and clocks of all
//! members.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use actix::fut::wrap_future;
use actix::{Actor, ActorContext, AsyncContext, Context, Handler, Message};
use actix_memberlist::internal::{LibraryHandlers, is_configured_in_code};
use actix_memberlist::{AskError, Cause, NodeId, NotSent, PeerMessage, Pinged, Select, Stopped, View};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::absent::{self, AskForceLeave};
use crate::doctor::finding::Finding;
use crate::doctor::onsets::SettingAges;
use crate::doctor::reach::Reach;
use crate::doctor::recent::TICK_INTERVAL;
use crate::doctor::{failed, local};
use crate::probe::{ProbeReport, why_no_work};
use crate::state::AdminState;
use crate::{clock, round_trips};

/// Timeout for a peer's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of peers queried directly, because each query needs a connection. In larger clusters, some
/// peers act as relays.
const MAX_DIRECT: usize = 50;

/// Maximum number of relays that are tried for one group of nodes. A relay is a member that collects the
/// group's reports. Relays are tried one after another. If all of them fail, each node in the group is
/// queried directly.
const MAX_RELAY_ATTEMPTS: usize = 2;

/// Requests a node's [`Report`]. The reply is JSON, so that other versions can ignore unknown fields.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(kind = "memberlist.report/1", lane = Urgent)]
pub(crate) struct AskReport;

/// Asks a peer to collect the reports of the named nodes on the requester's behalf. This saves the requester
/// from connecting to each node.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(kind = "memberlist.reports/1", lane = Urgent)]
pub(crate) struct AskReports {
    of: Vec<String>,
}

/// Asks a node for membership states, such as alive or dead. The node answers from its own view. `of` selects
/// one member, and `None` selects all members.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "BTreeMap<String, String>")]
#[peer_message(kind = "memberlist.states/1", lane = Urgent)]
pub(crate) struct AskStates {
    of: Option<String>,
}

/// Asks a node for the instance of each live member. Releases up to 0.1.2 do not answer.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Instances")]
#[peer_message(kind = "memberlist.instances/1", lane = Urgent)]
pub(crate) struct AskInstances;

/// The instance number and the address of each member, by name.
pub(crate) type Instances = BTreeMap<String, (u64, String)>;

/// Asks a node to measure its round-trip time to a member. The reply is JSON.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(kind = "memberlist.rtt/1", lane = Urgent)]
pub(crate) struct AskRoundTrip {
    to: String,
}

/// The status of one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// A hash of the node's membership view, or `None` if the view changed too recently to be compared.
    pub(crate) view: Option<u32>,
    /// The IDs of the node's keys, starting with the key used for encryption.
    pub(crate) keys: Vec<String>,
    /// The cluster label that the node puts on its outgoing traffic.
    pub(crate) label: String,
    /// The node's wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) time: u64,
    /// Whether the node persists its keys across restarts.
    pub(crate) keeps_keys: bool,
    /// Whether the node persists its label across restarts.
    pub(crate) keeps_label: bool,
    /// Whether the application chooses the key and the label of the next start. Releases up to 0.1.4 do not report it.
    pub(crate) is_configured_in_code: bool,
    /// The node's release. Releases up to 0.1.2 do not report it.
    pub(crate) version: Option<String>,
    /// The node's [TLS mode](actix_memberlist::Cluster::tls_mode). Releases up to 0.1.2 do not report it.
    pub(crate) tls: Option<String>,
    /// When the keys, the label and the clock last changed. Releases up to 0.1.2 do not report it.
    pub(crate) ages: Option<SettingAges>,
    /// Why the node gets no keyed actors, singletons or jobs, or `None` if it is eligible. Releases up to
    /// 0.1.3 do not report it.
    pub(crate) no_work: Option<String>,
    /// The result of the readiness probe. Releases up to 0.1.4 do not report it.
    pub(crate) probe: Option<ProbeReport>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) hints: Vec<Finding>,
    /// The findings about dead and flapping peers. They are not in `findings`, because version 0.1.2 would
    /// repeat them for every reporter.
    pub(crate) failed: Vec<Finding>,
    /// The names of some [absent members](crate::absent) that the node expects back.
    pub(crate) expected_back: Vec<String>,
    pub(crate) reach: Reach,
}

impl Report {
    fn of(admin: &AdminState) -> Self {
        let metrics = admin.node.metrics();
        Self {
            view: admin.node.view().digest(clock::now()),
            version: Some(crate::version::own()),
            tls: Some(admin.node.tls_mode().to_owned()),
            keeps_keys: admin.node.keyring().is_some_and(|ring| ring.is_kept()),
            // A node with a rejoin file writes the file as soon as it has a peer.
            keeps_label: metrics.rejoin_saves > 0,
            is_configured_in_code: is_configured_in_code(&admin.node),
            no_work: why_no_work(&admin.node),
            probe: Some(admin.record_probe()),
            findings: local::findings(admin),
            failed: failed::for_report(&admin.node),
            expected_back: absent::for_report(&admin.node),
            hints: local::hints(admin),
            reach: local::reach(admin),
            ..Self::of_settings(admin)
        }
    }

    /// Returns a report with only the settings that `doctor` compares, and records whether they have changed.
    fn of_settings(admin: &AdminState) -> Self {
        let keys = admin.node.keyring().map(|ring| ring.list()).unwrap_or_default();
        let keys: Vec<_> = keys.iter().map(|key| key.id().to_string()).collect();
        let label = admin.node.labels().0;
        let time = admin.node.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = u64::try_from(time.as_millis()).unwrap_or_default();
        let ages = Some(admin.onsets().note_settings(&keys, &label, time, clock::now()));
        Self { keys, label, time, ages, ..Self::default() }
    }
}

/// The actor that answers the admin queries of peers. It stops when the routes are dropped.
struct Reporter(Weak<AdminState>);

impl Actor for Reporter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK_INTERVAL, |reporter, ctx| match reporter.0.upgrade() {
            Some(admin) if local::tick(&admin) => {
                Report::of_settings(&admin);
                admin.record_probe();
                ctx.spawn(wrap_future(local::check(admin)));
            }
            Some(_) => {}
            None => ctx.stop(),
        });
    }
}

impl Handler<Pinged> for Reporter {
    type Result = ();
    fn handle(&mut self, _: Pinged, _: &mut Context<Self>) {
        if let Some(admin) = self.0.upgrade() {
            local::answered(&admin);
        }
    }
}

impl Handler<AskReports> for Reporter {
    type Result = actix::ResponseFuture<String>;
    fn handle(&mut self, asked: AskReports, _: &mut Context<Self>) -> Self::Result {
        let admin = self.0.upgrade();
        Box::pin(async move {
            let Some(admin) = admin else { return String::new() };
            let view = admin.node.view();
            let ids = asked.of.iter().filter_map(|name| Some(view.get(name)?.id.clone()));
            let mut reports = ask_directly(&admin, ids.take(MAX_DIRECT).collect()).await;
            reports.insert(view.local().name().to_owned(), Ok(Report::of(&admin)));
            serde_json::to_string(&reports).unwrap_or_default()
        })
    }
}

impl Handler<AskReport> for Reporter {
    type Result = String;
    fn handle(&mut self, _: AskReport, _: &mut Context<Self>) -> String {
        let report = self.0.upgrade().map(|admin| Report::of(&admin)).unwrap_or_default();
        // A report contains only strings and numbers, so this cannot fail.
        serde_json::to_string(&report).unwrap_or_default()
    }
}

impl Handler<AskStates> for Reporter {
    type Result = actix::MessageResult<AskStates>;
    fn handle(&mut self, AskStates { of }: AskStates, _: &mut Context<Self>) -> Self::Result {
        let view = self.0.upgrade().map(|admin| admin.node.view());
        let mut states = view.as_ref().map(states).unwrap_or_default();
        states.retain(|name, _| of.as_ref().is_none_or(|of| of == name));
        actix::MessageResult(states)
    }
}

impl Handler<AskInstances> for Reporter {
    type Result = actix::MessageResult<AskInstances>;
    fn handle(&mut self, _: AskInstances, _: &mut Context<Self>) -> Self::Result {
        actix::MessageResult(self.0.upgrade().map(|admin| instances(&admin.node.view())).unwrap_or_default())
    }
}

impl Handler<AskForceLeave> for Reporter {
    type Result = actix::ResponseFuture<bool>;
    fn handle(&mut self, asked: AskForceLeave, _: &mut Context<Self>) -> Self::Result {
        let admin = self.0.upgrade();
        Box::pin(async move {
            let Some(admin) = admin else { return false };
            asked.run(admin.node.clone()).await
        })
    }
}

impl Handler<AskRoundTrip> for Reporter {
    type Result = actix::ResponseFuture<String>;
    fn handle(&mut self, asked: AskRoundTrip, _: &mut Context<Self>) -> Self::Result {
        let admin = self.0.upgrade();
        Box::pin(async move {
            let Some(admin) = admin else { return String::new() };
            round_trips::measure(&admin.node, &asked.to)
                .await
                .map(|times| times.to_string())
                .unwrap_or_default()
        })
    }
}

/// Asks member `from` to measure its round-trip time to member `to`.
pub(crate) async fn round_trip(admin: &AdminState, from: &str, to: &str) -> Option<Value> {
    let peer = admin.node.peer(&admin.node.view().get(from)?.id)?;
    let answer = peer.ask(&AskRoundTrip { to: to.to_owned() }, 2 * REPORT_TIMEOUT).await.ok()?;
    serde_json::from_str(&answer).ok()
}

/// Returns the state of each member in a view.
pub(crate) fn states(view: &View) -> BTreeMap<String, String> {
    view.all().map(|member| (member.name().to_owned(), member.state.to_string())).collect()
}

/// Returns the instance of each live member in a view.
pub(crate) fn instances(view: &View) -> Instances {
    view.alive()
        .map(|member| (member.name().to_owned(), (member.id.run(), member.addr.to_string())))
        .collect()
}

/// Starts the actor that answers the admin queries of peers.
pub(crate) fn serve(admin: &Arc<AdminState>) -> Result<(), Stopped> {
    let reporter = Reporter(Arc::downgrade(admin)).start();
    let library = LibraryHandlers(&admin.node);
    library.serve::<AskReport>(reporter.clone().recipient())?.detach();
    library.serve::<AskReports>(reporter.clone().recipient())?.detach();
    library.serve::<AskStates>(reporter.clone().recipient())?.detach();
    library.serve::<AskInstances>(reporter.clone().recipient())?.detach();
    library.serve::<AskForceLeave>(reporter.clone().recipient())?.detach();
    admin.node.subscribe_pings(reporter.clone().recipient())?.detach();
    library.serve::<AskRoundTrip>(reporter.recipient())?.detach();
    Ok(())
}

/// The reason why a node's report is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NoReport {
    /// The node has no admin routes, or an incompatible version of them.
    NotServed,
    /// The node did not respond.
    Silent,
}

impl From<AskError> for NoReport {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Timeout
            | AskError::NotSent(
                NotSent::Never(Cause::LinkLost | Cause::Expired | Cause::Unreachable) | NotSent::Unknown(_),
            ) => Self::Silent,
            _ => Self::NotServed,
        }
    }
}

/// Reports by node name.
pub(crate) type Reports = BTreeMap<String, Result<Report, NoReport>>;

/// Collects the reports of all live members, including this node.
pub(crate) async fn all(admin: &AdminState) -> Reports {
    let view = admin.node.view();
    let mut others: Vec<_> = view.alive().map(|member| member.id.clone()).collect();
    others.retain(|id| *id != view.local().id);
    let own = Report::of(admin);
    let mut reports: Reports = if others.len() <= MAX_DIRECT {
        ask_directly(admin, others).await
    } else {
        // A group size of the square root of the member count minimizes the connections per node.
        let groups = others.chunks(others.len().isqrt().min(MAX_DIRECT));
        let answers = groups.map(|group| ask_through_relay(admin, group));
        stream::iter(answers).buffer_unordered(MAX_DIRECT).flat_map(stream::iter).collect().await
    };
    reports.insert(view.local().name().to_owned(), Ok(own));
    reports
}

/// Requests a report directly from each of the given members.
async fn ask_directly(admin: &AdminState, ids: Vec<NodeId>) -> Reports {
    let answers = admin.node.ask_all(Select::Only(ids), &AskReport, REPORT_TIMEOUT);
    let read = |text: String| serde_json::from_str(&text).map_err(|_| NoReport::NotServed);
    answers
        .map(|(id, answer)| (id.name().to_owned(), answer.map_err(NoReport::from).and_then(read)))
        .collect()
        .await
}

/// Collects the reports of a group of nodes. One node of the group acts as a relay. Relays may not respond,
/// for example if they run an older version. If no relay responds, this function queries each node directly.
async fn ask_through_relay(admin: &AdminState, group: &[NodeId]) -> Reports {
    let names = || group.iter().map(|id| id.name().to_owned());
    let (asked, view) = (AskReports { of: names().collect() }, admin.node.view());
    for id in group.iter().filter(|id| !view.is_unreachable(id.name())).take(MAX_RELAY_ATTEMPTS) {
        let Some(peer) = admin.node.peer(id) else { continue };
        let Ok(answer) = peer.ask(&asked, 2 * REPORT_TIMEOUT).await else { continue };
        let Ok(mut known) = serde_json::from_str::<Reports>(&answer) else { continue };
        return names()
            .map(|name| (name.clone(), known.remove(&name).unwrap_or(Err(NoReport::Silent))))
            .collect();
    }
    ask_directly(admin, group.to_vec()).await
}

/// Asks every node for the membership state of `member` in that node's view. Returns a map from each reported
/// state to the names of the nodes that reported it.
pub(crate) async fn seen_as(admin: &AdminState, member: &str) -> BTreeMap<String, Vec<String>> {
    let view = admin.node.view();
    let mut seen: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut note = |states: &BTreeMap<String, String>, by: &str| {
        let state = states.get(member).cloned().unwrap_or_else(|| "unknown".to_owned());
        seen.entry(state).or_default().push(by.to_owned());
    };
    note(&states(&view), view.local().name());
    let mut answers =
        admin.node.ask_all(Select::Others, &AskStates { of: Some(member.to_owned()) }, REPORT_TIMEOUT);
    while let Some((id, answer)) = answers.next().await {
        if let Ok(states) = answer {
            note(&states, id.name());
        }
    }
    seen.values_mut().for_each(|names| names.sort_unstable());
    seen
}

/// Returns the state of each member in the view of `member`.
pub(crate) async fn states_of(admin: &AdminState, member: &str) -> Option<BTreeMap<String, String>> {
    let peer = admin.node.peer(&admin.node.view().get(member)?.id)?;
    peer.ask(&AskStates { of: None }, REPORT_TIMEOUT).await.ok()
}

/// Returns the instance of each live member in the view of `member`.
pub(crate) async fn instances_of(admin: &AdminState, member: &str) -> Option<Instances> {
    let peer = admin.node.peer(&admin.node.view().get(member)?.id)?;
    peer.ask(&AskInstances, REPORT_TIMEOUT).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_ignores_unknown_fields_and_defaults_missing_fields() {
        let newer = r#"{"view":7,"keys":["9024ac50"],"label":"","mood":{"is":"good"}}"#;
        let expected = Report { view: Some(7), keys: vec!["9024ac50".into()], ..Report::default() };
        assert_eq!(serde_json::from_str::<Report>(newer).unwrap(), expected);
        assert_eq!(serde_json::from_str::<Report>("{}").unwrap(), Report::default());
    }
}
