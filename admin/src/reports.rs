//! The status reports that nodes exchange, so that one node can compare the views, keys and clocks of all
//! members.
//!
//! The `Ask*` types are the requests, and the [`Reporter`] actor responds to them. The functions after it send the
//! requests. In a large cluster, [`all`] divides the peers into groups, and one member of each group, the collector,
//! collects the reports of that group.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use actix::fut::wrap_future;
use actix::{Actor, ActorContext, AsyncContext, Context, Handler, Message, MessageResult, ResponseFuture};
use actix_memberlist::delegate_hooks::Pinged;
use actix_memberlist::internal::{LibraryHandlers, is_configured_in_code};
use actix_memberlist::{
    AskError, Cause, MemberState, NodeId, NotSent, Peer, PeerMessage, Select, Stopped, View,
};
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
use crate::{clock, round_trips, version};

/// Timeout for a peer's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a request that makes the peer contact other nodes before it responds.
const INDIRECT_TIMEOUT: Duration = REPORT_TIMEOUT.saturating_mul(2);

/// Maximum number of peers queried directly, because each query needs a connection. In larger clusters, some
/// peers act as collectors.
const MAX_DIRECT: usize = 50;

/// Maximum number of collectors that are tried for one group of nodes. A collector is a member that collects the
/// group's reports. Collectors are tried one after another. If all of them fail, each node in the group is
/// queried directly.
const MAX_COLLECTOR_ATTEMPTS: usize = 2;

/// Requests a node's [`Report`]. The response is JSON, so that other versions can ignore unknown fields.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(library, kind = "memberlist.report/1", lane = Urgent)]
pub(crate) struct AskReport;

/// Asks a peer to collect the reports of the named nodes on the requester's behalf. This saves the requester
/// from connecting to each node.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(library, kind = "memberlist.reports/1", lane = Urgent)]
pub(crate) struct AskReports {
    /// The names of the nodes.
    of: Vec<String>,
}

/// Asks a node for membership states, such as alive or dead. The node responds from its own view.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "BTreeMap<String, String>")]
#[peer_message(library, kind = "memberlist.states/1", lane = Urgent)]
pub(crate) struct AskStates {
    /// The name of one member, or `None` for all members.
    of: Option<String>,
}

/// Asks a node for the instance of each live member.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Instances")]
#[peer_message(library, kind = "memberlist.instances/1", lane = Urgent)]
pub(crate) struct AskInstances;

/// The instance number and the address of each member, by name. The number distinguishes processes with one name.
pub(crate) type Instances = BTreeMap<String, (u64, String)>;

/// Asks a node to measure its round-trip time to a member. The response is JSON.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(library, kind = "memberlist.rtt/1", lane = Urgent)]
pub(crate) struct AskRoundTrip {
    /// The name of the member.
    to: String,
}

/// The status of one node. A node whose routes have been dropped sends the default.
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
    /// Whether the application chooses the key and the label of the next start.
    pub(crate) is_configured_in_code: bool,
    /// The node's release.
    pub(crate) version: Option<String>,
    /// The node's [TLS mode](actix_memberlist::Cluster::tls_mode).
    pub(crate) tls: Option<String>,
    /// When the keys, the label and the clock last changed.
    pub(crate) ages: Option<SettingAges>,
    /// Why the node gets no keyed actors, singletons or jobs, or `None` if it is eligible.
    pub(crate) no_work: Option<String>,
    /// The result of the readiness probe.
    pub(crate) probe: Option<ProbeReport>,
    /// The problems that `doctor` has found on the node.
    pub(crate) findings: Vec<Finding>,
    /// The observations of `doctor` that do not count as problems.
    pub(crate) hints: Vec<Finding>,
    /// The findings about dead and flapping peers. The queried node uses those that its own view lacks.
    pub(crate) failed: Vec<Finding>,
    /// The names of some [absent members](crate::absent) that the node expects back.
    pub(crate) expected_back: Vec<String>,
    /// The packet loss and the blocked paths from the node to its peers.
    pub(crate) reach: Reach,
}

impl Report {
    /// Returns the report of this node. Building it also records when the node's problems and settings were first seen.
    fn local(admin: &AdminState) -> Self {
        let metrics = admin.node.metrics();

        Self {
            view: admin.node.view().digest(clock::now()),
            version: Some(version::local_release()),
            tls: Some(admin.node.tls_mode().to_owned()),
            keeps_keys: admin.node.keyring().is_some_and(|keyring| keyring.is_kept()),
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
            ..Self::record_settings(admin)
        }
    }

    /// Records whether the settings that `doctor` compares have changed. Returns a report with only those settings.
    fn record_settings(admin: &AdminState) -> Self {
        let keys = admin.node.keyring().map_or_default(|keyring| keyring.list());
        let key_ids: Vec<_> = keys.iter().map(|key| key.id().to_string()).collect();
        let (label, _accepted_labels) = admin.node.labels();
        let unix_time = admin.node.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let unix_millis = u64::try_from(unix_time.as_millis()).unwrap_or_default();

        let ages = admin.onsets().record_settings(&key_ids, &label, unix_millis, clock::now());
        Self { keys: key_ids, label, time: unix_millis, ages: Some(ages), ..Self::default() }
    }
}

/// Starts the actor that responds to the admin queries of peers.
pub(crate) fn serve(admin: &Arc<AdminState>) -> Result<(), Stopped> {
    let reporter = Reporter { admin: Arc::downgrade(admin) }.start();

    let handlers = LibraryHandlers(&admin.node);
    handlers.serve::<AskReport>(reporter.clone().recipient())?.detach();
    handlers.serve::<AskReports>(reporter.clone().recipient())?.detach();
    handlers.serve::<AskStates>(reporter.clone().recipient())?.detach();
    handlers.serve::<AskInstances>(reporter.clone().recipient())?.detach();
    handlers.serve::<AskForceLeave>(reporter.clone().recipient())?.detach();
    admin.node.subscribe_pings(reporter.clone().recipient())?.detach();
    handlers.serve::<AskRoundTrip>(reporter.recipient())?.detach();
    Ok(())
}

/// The actor that responds to the admin queries of peers, and runs the node's periodic checks of itself.
///
/// When the routes are dropped, the actor sends empty responses until it stops at its next tick.
struct Reporter {
    admin: Weak<AdminState>,
}

impl Reporter {
    fn tick(&mut self, ctx: &mut Context<Self>) {
        let Some(admin) = self.admin.upgrade() else {
            ctx.stop();
            return;
        };

        let is_check_due = local::tick(&admin);
        if is_check_due {
            // These calls record when the settings and the readiness change, so that a later report has accurate ages.
            Report::record_settings(&admin);
            admin.record_probe();
            ctx.spawn(wrap_future(local::check(admin)));
        }
    }
}

impl Actor for Reporter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK_INTERVAL, Self::tick);
    }
}

impl Handler<Pinged> for Reporter {
    type Result = ();

    fn handle(&mut self, _: Pinged, _: &mut Context<Self>) {
        if let Some(admin) = self.admin.upgrade() {
            local::record_ping_response(&admin);
        }
    }
}

impl Handler<AskReports> for Reporter {
    type Result = ResponseFuture<String>;

    fn handle(&mut self, AskReports { of: names }: AskReports, _: &mut Context<Self>) -> Self::Result {
        let admin = self.admin.upgrade();
        Box::pin(async move {
            let Some(admin) = admin else { return String::new() };
            let view = admin.node.view();
            let members = names.iter().filter_map(|name| view.get(name));
            let ids = members.map(|member| member.id.clone()).take(MAX_DIRECT).collect();

            // This node is the collector, and so belongs to the group itself.
            let mut reports = ask_directly(&admin, ids).await;
            let local_report = Report::local(&admin);
            reports.insert(view.local().name().to_owned(), Ok(local_report));
            serde_json::to_string(&reports).unwrap_or_default()
        })
    }
}

impl Handler<AskReport> for Reporter {
    type Result = String;

    fn handle(&mut self, _: AskReport, _: &mut Context<Self>) -> String {
        let report = self.admin.upgrade().map_or_default(|admin| Report::local(&admin));
        // A report contains only strings and numbers, so this cannot fail.
        serde_json::to_string(&report).unwrap_or_default()
    }
}

impl Handler<AskStates> for Reporter {
    type Result = MessageResult<AskStates>;

    fn handle(&mut self, AskStates { of: member }: AskStates, _: &mut Context<Self>) -> Self::Result {
        let Some(admin) = self.admin.upgrade() else { return MessageResult(BTreeMap::new()) };
        let mut states = states(&admin.node.view());
        if let Some(member) = member {
            states.retain(|name, _| *name == member);
        }
        MessageResult(states)
    }
}

impl Handler<AskInstances> for Reporter {
    type Result = MessageResult<AskInstances>;

    fn handle(&mut self, _: AskInstances, _: &mut Context<Self>) -> Self::Result {
        let Some(admin) = self.admin.upgrade() else { return MessageResult(Instances::new()) };
        MessageResult(instances(&admin.node.view()))
    }
}

impl Handler<AskForceLeave> for Reporter {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, request: AskForceLeave, _: &mut Context<Self>) -> Self::Result {
        let admin = self.admin.upgrade();
        Box::pin(async move {
            let Some(admin) = admin else { return false };
            request.run(admin.node.clone()).await
        })
    }
}

impl Handler<AskRoundTrip> for Reporter {
    type Result = ResponseFuture<String>;

    fn handle(&mut self, request: AskRoundTrip, _: &mut Context<Self>) -> Self::Result {
        let admin = self.admin.upgrade();
        Box::pin(async move {
            let Some(admin) = admin else { return String::new() };
            let measurement = round_trips::measure(&admin.node, &request.to).await;
            measurement.map_or_default(|json| json.to_string())
        })
    }
}

/// Returns the state of each member in a view.
pub(crate) fn states(view: &View) -> BTreeMap<String, String> {
    view.all().map(|member| (member.name().to_owned(), member.state.to_string())).collect()
}

/// Returns the instance of each live member in a view.
pub(crate) fn instances(view: &View) -> Instances {
    view.alive()
        .map(|member| {
            let instance = (member.id.run(), member.addr.to_string());
            (member.name().to_owned(), instance)
        })
        .collect()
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
    let mut peers: Vec<_> = view.alive().map(|member| member.id.clone()).collect();
    peers.retain(|id| *id != view.local().id);
    let local_report = Report::local(admin);

    let mut reports = if peers.len() <= MAX_DIRECT {
        ask_directly(admin, peers).await
    } else {
        ask_in_groups(admin, &peers).await
    };
    reports.insert(view.local().name().to_owned(), Ok(local_report));
    reports
}

/// Requests the reports of the `silent` members through a peer that has responded. Suspected members are skipped,
/// because they would only delay the result.
pub(crate) async fn collected(admin: &AdminState, responses: &Reports, silent: &[&str]) -> Reports {
    let view = admin.node.view();
    let members =
        silent.iter().filter_map(|name| view.get(name)).filter(|member| member.state == MemberState::Alive);
    let request = AskReports { of: members.map(|member| member.name().to_owned()).collect() };
    let mut responders =
        responses.iter().filter(|(name, response)| response.is_ok() && *name != view.local().name());
    let collector = responders.find_map(|(name, _)| peer_named(admin, name));
    let Some(collector) = collector.filter(|_| !request.of.is_empty()) else { return Reports::new() };

    let json = collector.ask(&request, INDIRECT_TIMEOUT).await.unwrap_or_default();
    let mut reports: Reports = serde_json::from_str(&json).unwrap_or_default();
    reports.retain(|name, _| request.of.contains(name));
    // These reports are seconds younger than the others, which must not look like a wrong clock.
    for report in reports.values_mut().flatten() {
        report.time = 0;
    }
    reports
}

/// Requests a report directly from each of the given members.
async fn ask_directly(admin: &AdminState, ids: Vec<NodeId>) -> Reports {
    let responses = admin.node.ask_all(Select::Only(ids), &AskReport, REPORT_TIMEOUT);
    responses.map(|(id, response)| (id.name().to_owned(), parse_report(response))).collect().await
}

fn parse_report(response: Result<String, AskError>) -> Result<Report, NoReport> {
    let json = response?;
    serde_json::from_str(&json).map_err(|_| NoReport::NotServed)
}

/// Divides the peers into groups, and collects the reports of the groups concurrently.
async fn ask_in_groups(admin: &AdminState, peers: &[NodeId]) -> Reports {
    // A group size of the square root of the member count minimizes the connections per node.
    let group_size = peers.len().isqrt().min(MAX_DIRECT);
    let requests = peers.chunks(group_size).map(|group| ask_through_collector(admin, group));
    let reports_per_group = stream::iter(requests).buffer_unordered(MAX_DIRECT);
    reports_per_group.flat_map(stream::iter).collect().await
}

/// Collects the reports of a group of nodes. One node of the group acts as a collector. Collectors may not respond,
/// for example if they have no admin routes. If no collector responds, this function queries each node directly.
async fn ask_through_collector(admin: &AdminState, group: &[NodeId]) -> Reports {
    let request = AskReports { of: group.iter().map(|id| id.name().to_owned()).collect() };
    let view = admin.node.view();
    let candidates = group.iter().filter(|id| !view.is_unreachable(id.name())).take(MAX_COLLECTOR_ATTEMPTS);

    for collector_id in candidates {
        let Some(collector) = admin.node.peer(collector_id) else { continue };
        let Ok(json) = collector.ask(&request, INDIRECT_TIMEOUT).await else { continue };
        let Ok(collected) = serde_json::from_str(&json) else { continue };
        return reports_of_group(group, collected);
    }
    ask_directly(admin, group.to_vec()).await
}

/// Returns an entry for each node of the group. A node that the collector has omitted counts as unresponsive.
fn reports_of_group(group: &[NodeId], mut collected: Reports) -> Reports {
    let mut reports = Reports::new();
    for id in group {
        let report = collected.remove(id.name()).unwrap_or(Err(NoReport::Silent));
        reports.insert(id.name().to_owned(), report);
    }
    reports
}

/// Asks every node for the membership state of `member` in that node's view. Returns a map from each reported
/// state to the names of the nodes that reported it.
pub(crate) async fn seen_as(admin: &AdminState, member: &str) -> BTreeMap<String, Vec<String>> {
    let mut nodes_by_state: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut add_node = |node_name: &str, states: &BTreeMap<String, String>| {
        let state = states.get(member).map_or("unknown", String::as_str);
        nodes_by_state.entry(state.to_owned()).or_default().push(node_name.to_owned());
    };

    let view = admin.node.view();
    add_node(view.local().name(), &states(&view));

    let request = AskStates { of: Some(member.to_owned()) };
    let mut responses = admin.node.ask_all(Select::Others, &request, REPORT_TIMEOUT);
    while let Some((id, response)) = responses.next().await {
        if let Ok(states) = response {
            add_node(id.name(), &states);
        }
    }

    for node_names in nodes_by_state.values_mut() {
        node_names.sort_unstable();
    }
    nodes_by_state
}

/// Returns the state of each member in the view of `member`.
pub(crate) async fn states_of(admin: &AdminState, member: &str) -> Option<BTreeMap<String, String>> {
    let peer = peer_named(admin, member)?;
    peer.ask(&AskStates { of: None }, REPORT_TIMEOUT).await.ok()
}

/// Returns the instance of each live member in the view of `member`.
pub(crate) async fn instances_of(admin: &AdminState, member: &str) -> Option<Instances> {
    let peer = peer_named(admin, member)?;
    peer.ask(&AskInstances, REPORT_TIMEOUT).await.ok()
}

/// Asks member `from` to measure its round-trip time to member `to`.
pub(crate) async fn round_trip(admin: &AdminState, from: &str, to: &str) -> Option<Value> {
    let peer = peer_named(admin, from)?;
    let request = AskRoundTrip { to: to.to_owned() };
    let json = peer.ask(&request, INDIRECT_TIMEOUT).await.ok()?;
    serde_json::from_str(&json).ok()
}

fn peer_named(admin: &AdminState, name: &str) -> Option<Peer> {
    let view = admin.node.view();
    let member = view.get(name)?;
    admin.node.peer(&member.id)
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
