//! Scrapes the hosts during a run, and afterwards evaluates the shipped alerts with `promtool`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::process::Command;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use memberlist_tests::campaign::spawn;
use memberlist_tests::directory::Directory;
use memberlist_tests::secs;
use memberlist_tests::tools;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::site::{HOSTS, SPARE, Site};
use super::truth::Expected;

const RULES: &str = include_str!("../../deploy/rules.yaml");

/// Seconds between scrapes, and between evaluations of the rules.
const INTERVAL: u64 = 15;

/// The firing alerts, with the kind and the culprits in the label `is`. Host 3 is the instance `n3`.
const FIRING: &str = concat!(
    r#"count by (is) (label_replace(label_join(label_replace(label_join(ALERTS{alertstate="firing"}, "#,
    r#""who", " ", "member", "one", "instance"), "who", "$1", "who", " *([^ ]*).*"), "#,
    r#""is", " ", "alertname", "who", "other"), "is", "$1", "is", "Memberlist(.*?) *"))"#,
);

/// The values of each series, by the number of the scrape.
type Series = BTreeMap<String, BTreeMap<u64, String>>;

pub(super) struct Prometheus {
    series: Rc<RefCell<Series>>,
    scraper: JoinHandle<()>,
    tests: Vec<Value>,
}

impl Prometheus {
    /// Starts to scrape. Prometheus has its own network, so it reaches every process that runs.
    pub(super) fn start(site: &Site) -> Self {
        let series = Rc::<RefCell<Series>>::default();
        Self { scraper: spawn(scrape(site.clone(), series.clone())), series, tests: Vec::new() }
    }

    pub(super) fn stop(&self) {
        self.scraper.abort();
    }

    /// Records which alerts should be firing at `time`.
    pub(super) fn expect(&mut self, time: Duration, alerts: &[Expected]) {
        let sample =
            |alert: &Expected| json!({ "labels": format!("{{is={:?}}}", alert.identity), "value": 1 });
        let (required, optional): (Vec<_>, Vec<_>) = alerts.iter().partition(|alert| alert.is_required);
        let ignore = |alert: &&Expected| {
            format!(r#" unless label_replace(vector(1), "is", {:?}, "", "")"#, alert.identity)
        };
        self.tests.push(json!({
            "eval_time": format!("{}s", time.as_secs()),
            "expr": FIRING.to_owned() + &optional.iter().map(ignore).collect::<String>(),
            "exp_samples": required.into_iter().map(sample).collect::<Vec<_>>(),
        }));
    }

    /// Returns the differences between the expected and the firing alerts as an error.
    pub(super) fn check_alerts(&self) -> Result<(), String> {
        static HAS_PROMTOOL: LazyLock<bool> = LazyLock::new(|| tools::has("promtool"));
        if !*HAS_PROMTOOL {
            return Ok(());
        }
        let series = self.series.borrow();
        let input = series.iter().map(|(name, values)| json!({ "series": name, "values": expand(values) }));
        let interval = format!("{INTERVAL}s");
        let input = input.collect::<Vec<_>>();
        let test = json!({
            "rule_files": ["rules.yaml"],
            "evaluation_interval": interval,
            "tests": [{ "interval": interval, "input_series": input, "promql_expr_test": self.tests }],
        });
        let directory = Directory::new();
        directory.write("rules.yaml", RULES);
        let file = directory.write("test.yaml", test.to_string());
        let output = Command::new("promtool").args(["test", "rules"]).arg(file).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        // Omit the query, which promtool repeats for each difference.
        let lines = text.lines().map(|line| line.rfind("time: ").map_or(line, |at| &line[at..]).trim());
        let lines: Vec<_> =
            lines.filter(|line| !line.is_empty()).map(|line| format!("           {line}")).collect();
        if output.status.success() { Ok(()) } else { Err(lines.join("\n")) }
    }
}

async fn scrape(site: Site, series: Rc<RefCell<Series>>) {
    // Storing only the metrics that the rules use makes promtool several times faster.
    let words = RULES.split(|c: char| !c.is_alphanumeric() && c != '_');
    let used: std::collections::BTreeSet<_> = words.filter(|word| word.starts_with("memberlist_")).collect();
    for number in site.age().as_secs() / INTERVAL + 1..u64::MAX {
        tokio::time::sleep(secs(number * INTERVAL).saturating_sub(site.age())).await;
        for host in HOSTS.chain([SPARE]) {
            let text = site.get(host, "/metrics").await.unwrap_or_default();
            for line in text.lines().filter(|line| line.starts_with("memberlist_")) {
                let (name, value) = line.rsplit_once(' ').unwrap();
                let (name, labels) = name.split_once('{').unwrap_or((name, "}"));
                if used.contains(name.trim_end_matches("_total")) {
                    let name = format!(r#"{name}{{job="shop",instance="n{host}",{labels}"#);
                    series.borrow_mut().entry(name).or_default().insert(number, value.to_owned());
                }
            }
        }
    }
}

/// Formats a series for promtool. As in Prometheus, a series becomes stale when a scrape no longer has it.
fn expand(values: &BTreeMap<u64, String>) -> String {
    let value = |number: u64| match values.get(&number) {
        Some(value) => value.as_str(),
        None if number > 0 && values.contains_key(&(number - 1)) => "stale",
        None => "_",
    };
    (0..=values.keys().last().unwrap() + 1).map(value).collect::<Vec<_>>().join(" ")
}
