//! I5: the address of a crashed node is reused by a node of another cluster.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::member_events::Views;
use super::policy::Policy;
use super::recovery::WARM_UP;
use super::table::{Row, mean, sum, time};

/// Delay between the crash and the reuse of the address.
const REUSE_DELAY: Duration = Duration::from_secs(2);

/// How long both clusters are observed after the address is reused.
const DURATION: Duration = Duration::from_secs(120);

struct RunResult {
    /// Number of times either cluster admitted a node of the other cluster.
    strangers: usize,
    /// Whether each cluster ended up with exactly its own nodes.
    apart: bool,
    /// Time from the address reuse until each cluster listed exactly its own nodes.
    agreed: Option<Duration>,
    /// Number of times a running node was declared dead, in both clusters.
    wrongly: usize,
    views: [Views; 2],
    packets: f64,
    bytes: f64,
}

async fn run(n: usize, seed: u64, policy: Policy, labels: [&str; 2], options: &Options) -> RunResult {
    let mut one = Fleet::new(seed, options.config(policy));
    let mut other = Fleet::beside(&one, options.config(policy));
    (one.label, other.label) = (labels[0].to_owned(), labels[1].to_owned());
    one.gather(n).await;
    other.gather(n / 2).await;
    sleep(WARM_UP).await;
    let before = [one.load(), other.load()];
    let begin = Instant::now();
    let victim = n - 1;
    one.kill(victim).await;
    sleep(REUSE_DELAY).await;
    other.start_at(n / 2, one.addr(victim)).await;
    let (began, agree) = (Instant::now(), || one.agrees() && other.agrees());
    while !agree() && began.elapsed() < DURATION {
        sleep(Duration::from_millis(100)).await;
    }
    let agreed = agree().then(|| began.elapsed());
    sleep(DURATION.saturating_sub(began.elapsed())).await;
    let strangers = one.strangers() + other.strangers();
    let apart = strangers == 0 && agree();
    let (time, nodes) = (begin.elapsed(), n + n / 2);
    let [ours, theirs] = [(&one, before[0]), (&other, before[1])]
        .map(|(fleet, before)| fleet.load().since(before, nodes, time));
    let told = [one.end().await, other.end().await];
    RunResult {
        strangers,
        apart,
        agreed,
        wrongly: told.iter().map(|told| told.wrongly).sum(),
        views: told.map(|told| told.views),
        packets: ours.0 + theirs.0,
        bytes: ours.1 + theirs.1,
    }
}

pub(super) fn address(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(32);
    options.rows([("no labels", ["", ""]), ("labels", ["one", "other"])], |(what, labels), policy| {
        let seen = options.runs(async |seed| run(n, seed, policy, labels, options).await);
        let [views, sizes] = Views::columns(seen.iter().flat_map(|seen| &seen.views));
        vec![
            ("what", what.into()),
            ("policy", policy.name().into()),
            ("nodes", n.into()),
            ("others", (n / 2 + 1).into()),
            ("runs", seen.len().into()),
            ("strangers_taken_in", sum(&seen, |seen| seen.strangers)),
            ("stayed_apart", sum(&seen, |seen| seen.apart.into())),
            ("agreed_s", time(&seen, 0.5, |seen| seen.agreed)),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            views,
            sizes,
            ("packets_node_s", mean(&seen, |seen| seen.packets)),
            ("bytes_node_s", mean(&seen, |seen| seen.bytes)),
        ]
    })
}
