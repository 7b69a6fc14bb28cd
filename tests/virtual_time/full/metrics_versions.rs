//! Both versions of the `metrics` facade in one program, each with its own Prometheus exporter.

use std::collections::BTreeSet;

use actix_memberlist::metrics::{Reporter, histograms, v0_25};
use actix_memberlist::{Config, Metrics};
use memberlist_tests::members::with_cluster;
use memberlist_tests::secs;
use metrics_exporter_prometheus as prometheus_0_18;
use tokio::time::sleep;

const LABELS: &[(&str, &str)] = &[("node", "a")];

/// The lines that the exporter of each version renders.
struct Scrapes {
    old: BTreeSet<String>,
    new: BTreeSet<String>,
}

/// Runs `record` while both exporters are installed. The recommended naming shows the unit of each metric.
fn scrapes_after(record: impl FnOnce()) -> Scrapes {
    let mut old = prometheus_0_18::PrometheusBuilder::new().with_recommended_naming(true);
    let mut new = prometheus_0_19::PrometheusBuilder::new().with_recommended_naming(true);
    for (name, bounds) in histograms() {
        old = old.set_buckets_for_metric(prometheus_0_18::Matcher::Full(name.into()), &bounds).unwrap();
        new = new.set_buckets_for_metric(prometheus_0_19::Matcher::Full(name.into()), &bounds).unwrap();
    }
    let old = old.build_recorder();
    let new = new.build_recorder();

    metrics::with_local_recorder(&old, || metrics_0_25::with_local_recorder(&new, record));

    let lines = |text: String| text.lines().map(with_rounded_sum).collect();
    Scrapes { old: lines(old.handle().render()), new: lines(new.handle().render()) }
}

/// The exporters add the values of a histogram in different orders, which changes the last digits of the sum.
fn with_rounded_sum(line: &str) -> String {
    match line.rsplit_once(' ') {
        Some((series, sum)) if series.contains("_sum{") => {
            format!("{series} {:.6}", sum.parse::<f64>().unwrap())
        }
        _ => line.to_owned(),
    }
}

#[test]
fn each_reporter_gives_the_same_scrape_to_the_exporter_of_its_version_only() {
    with_cluster(1, Config::lan(), 3, async |world| {
        let node = &world.nodes[0];
        let map = node.shared_map::<String, bool>("flags").await.unwrap();
        sleep(secs(10)).await;
        let first = node.metrics();
        map.close(secs(5)).await;
        sleep(secs(10)).await;
        let second = node.metrics();

        let of_old = scrapes_after(|| {
            Metrics::describe();
            let reporter = Reporter::new(LABELS);
            reporter.record(&first);
            reporter.record(&second);
        });
        let of_new = scrapes_after(|| {
            v0_25::describe();
            let reporter = v0_25::Reporter::new(LABELS);
            reporter.record(&first);
            reporter.record(&second);
        });
        assert_eq!(of_old.new, BTreeSet::new());
        assert_eq!(of_new.old, BTreeSet::new());
        assert_eq!(of_new.new, of_old.old);

        for line in [
            r#"memberlist_node_instances{node="a",node_state="alive"} 3"#,
            &format!(r#"memberlist_udp_sent_bytes_total{{node="a"}} {}"#, second.bytes_sent),
            &format!(r#"memberlist_probe_rtt_seconds_count{{node="a"}} {}"#, second.probe_rtt.count()),
            r#"memberlist_map_bytes{node="a",name="flags"} NaN"#,
            "# TYPE memberlist_probe_rtt_seconds histogram",
        ] {
            assert!(of_new.new.contains(line), "no {line} in {:#?}", of_new.new);
        }
    });
}

#[test]
fn methods_of_metrics_write_only_to_version_0_24() {
    let scrapes = scrapes_after(|| Metrics::default().record(LABELS));
    assert!(scrapes.old.iter().any(|line| line.starts_with("memberlist_health_score")));
    assert_eq!(scrapes.new, BTreeSet::new());

    // A description shows as a help line once its metric has a value.
    let scrapes = scrapes_after(|| {
        Metrics::describe();
        v0_25::Reporter::new(LABELS).record(&Metrics::default());
    });
    assert!(scrapes.new.iter().any(|line| line.starts_with("# TYPE")));
    assert!(!scrapes.new.iter().any(|line| line.starts_with("# HELP")));
}
