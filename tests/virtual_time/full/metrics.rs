//! The values and names of a node's metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use actix_memberlist::internal::schedule_metrics;
use actix_memberlist::metrics::v0_25::{Reporter, describe};
use actix_memberlist::metrics::{Kind, Metrics, Sample, TABLE, Value, histograms};
use actix_memberlist::{Broadcast, Config, MemberState};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, ms, paused, secs};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::time::sleep;

/// Returns a configuration without periodic push/pull.
fn without_push_pull() -> Config {
    Config { push_pull_interval: Duration::ZERO, ..Config::lan() }
}

fn metrics(world: &World, i: usize) -> Metrics {
    world.nodes[i].metrics()
}

#[test]
fn state_size_matches_the_size_that_a_peer_receives() {
    with_cluster(19, without_push_pull(), 2, async |world| {
        let alone = world.builder(2).start().await.expect("the node should start").metrics().state_size;
        assert!((20..100).contains(&alone), "a state with only the local member has {alone} bytes");
        // Each node has sent its state to its peer once.
        for (giver, taker) in [(0, 1), (1, 0)] {
            let taken = metrics(&world, taker).remote_state_size;
            assert_eq!((taken.count(), taken.sum), (1, metrics(&world, giver).state_size as f64));
        }
        let before = metrics(&world, 0).state_size;
        world.nodes[0].set_meta(vec![b'x'; 400].into()).await.expect("the queue should have capacity");
        world.join([1]).await;
        let after = metrics(&world, 0).state_size;
        assert!((before + 400..before + 600).contains(&after), "{before}, then {after} bytes");
    });
}

fn prometheus() -> (metrics_exporter_prometheus::PrometheusRecorder, PrometheusHandle) {
    let recorder = with_buckets(PrometheusBuilder::new()).build_recorder();
    let handle = recorder.handle();
    (recorder, handle)
}

fn with_buckets(mut builder: PrometheusBuilder) -> PrometheusBuilder {
    for (name, bounds) in histograms() {
        builder = builder.set_buckets_for_metric(Matcher::Full(name.into()), &bounds).expect("buckets");
    }
    builder
}

#[test]
fn concurrent_recording_does_not_mix_node_labels() {
    with_cluster(20, Config::lan(), 2, async |world| {
        let (recorder, handle) = prometheus();
        let (one, two) = (metrics(&world, 0), metrics(&world, 1));
        std::thread::scope(|threads| {
            for (node, metrics) in [("one", &one), ("two", &two)] {
                let recorder = &recorder;
                let reporter = Reporter::new(&[("node", node)]);
                threads.spawn(move || {
                    for _ in 0..50 {
                        metrics::with_local_recorder(recorder, || reporter.record(metrics));
                    }
                });
            }
        });
        let text = handle.render();
        let of = |text: &str, node: &str| -> BTreeSet<String> {
            let label = format!("node=\"{node}\"");
            text.lines().filter(|line| line.contains(&label)).map(str::to_owned).collect()
        };
        let series = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).count();
        assert!(text.lines().all(|line| line.matches("node=").count() <= 1));
        // Concurrent recording yields the same series and values as separate recording.
        let alone = |node: &'static str, metrics: &Metrics| {
            let (recorder, handle) = prometheus();
            metrics::with_local_recorder(&recorder, || Reporter::new(&[("node", node)]).record(metrics));
            of(&handle.render(), node)
        };
        assert_ne!(
            alone("one", &one),
            alone("one", &two),
            "the metrics must differ for the test to detect mixing"
        );
        for (node, metrics) in [("one", &one), ("two", &two)] {
            let alone = alone(node, metrics);
            assert_eq!((alone.len(), &of(&text, node)), (series / 2, &alone));
        }
    });
}

#[test]
fn recorder_gets_the_values_of_the_metrics() {
    with_cluster(21, Config::lan(), 3, async |world| {
        sleep(secs(10)).await;
        let (recorder, handle) = prometheus();
        let value = metrics(&world, 0);
        let reporter = Reporter::new(&[("cluster", "c")]);
        metrics::with_local_recorder(&recorder, || {
            describe();
            reporter.record(&value);
        });
        let text = handle.render();
        let has = |line: String| assert!(text.lines().any(|l| l == line), "no {line:?} in\n{text}");
        has(r#"memberlist_node_instances{cluster="c",node_state="alive"} 3"#.into());
        has(r#"memberlist_node_instances{cluster="c",node_state="dead"} 0"#.into());
        has(format!(r#"memberlist_udp_sent{{cluster="c"}} {}"#, value.bytes_sent));
        let probes = value.probe_rtt.count();
        assert!(probes > 3, "the node should have sent probes");
        has(format!(r#"memberlist_probe_rtt_seconds_count{{cluster="c"}} {probes}"#));
        has(format!(r#"memberlist_probe_rtt_seconds_bucket{{cluster="c",le="+Inf"}} {probes}"#));
        // A second recording sets the same values, and does not add them.
        metrics::with_local_recorder(&recorder, || reporter.record(&value));
        has(format!(r#"memberlist_udp_sent{{cluster="c"}} {}"#, value.bytes_sent));
    });
}

#[test]
fn map_gauges_have_their_values_until_the_map_is_closed() {
    let ((recorder, handle), reporter) = (prometheus(), Reporter::new(&[]));
    let scrape = |metrics: &Metrics| {
        metrics::with_local_recorder(&recorder, || reporter.record(metrics));
        let text = handle.render();
        let values = text.lines().filter_map(|line| line.strip_prefix("memberlist_map_"));
        values.map(|line| line.replace(r#"{name="a\"b"}"#, "")).collect::<BTreeSet<_>>()
    };
    let mut metrics = Metrics::default();
    let map = metrics.maps.entry("a\"b".into()).or_default();
    (map.entries, map.tombstones, map.bytes, map.budget, map.budget_used) = (4, 5, 6, 8, 7);
    (map.holders, map.is_synced, map.save_failures) = (9, true, 10);
    (map.evictions, map.evictions_in_use) = (11, 12);
    (map.differing_holders, map.holders_without_ttl) = (vec!["n".into(); 2], vec!["n".into(); 3]);
    let expected = "entries 4, tombstones 5, bytes 6, budget_bytes 8, budget_used_bytes 7, holders 9, synced 1, \
                    differing_holders 2, holders_without_ttl 3, save_failures 10, save_failing 0, \
                    evictions 11, evictions_in_use 12";
    assert_eq!(scrape(&metrics), expected.split(", ").map(str::to_owned).collect());
    let with_values: Vec<_> =
        scrape(&Metrics::default()).into_iter().filter(|line| !line.ends_with(" NaN")).collect();
    assert_eq!(with_values, ["evictions 11", "evictions_in_use 12", "save_failures 10"]);
}

#[test]
fn schedule_metrics_are_exported_only_while_they_have_a_value() {
    with_cluster(24, Config::lan(), 1, async |world| {
        let node = &world.nodes[0];
        let ((recorder, handle), reporter) = (prometheus(), Reporter::new(&[]));
        let assert_scrape = |expected: &[&str]| {
            metrics::with_local_recorder(&recorder, || reporter.record(&node.metrics()));
            let text = handle.render();
            let lines = text.lines().filter_map(|line| line.strip_prefix("memberlist_schedule_"));
            assert_eq!(lines.collect::<BTreeSet<_>>(), expected.iter().copied().collect());
        };
        let job = schedule_metrics(node, "billing");
        assert_scrape(&[
            r#"open_pause_seconds{name="billing"} 0"#,
            r#"overdue_seconds{name="billing"} 0"#,
            r#"paused{name="billing"} 0"#,
            r#"record_ahead{name="billing"} 0"#,
        ]);
        {
            let mut job = job.lock().expect("not poisoned");
            (job.last_success, job.last_duration) = (Some(UNIX_EPOCH + secs(100)), ms(1500));
            (job.next_occurrence, job.is_paused) = (Some(UNIX_EPOCH + secs(200)), true);
            (job.overdue_at, job.is_record_ahead) = (Some(node.now() + secs(10)), true);
            (job.failures, job.skipped) = ([("panic", 2)].into(), [("overrun", 3)].into());
        }
        sleep(secs(40)).await;
        let mut expected = [
            r#"next_occurrence_timestamp_seconds{name="billing"} 200"#,
            r#"last_success_timestamp_seconds{name="billing"} 100"#,
            r#"last_duration_seconds{name="billing"} 1.5"#,
            r#"paused{name="billing"} 1"#,
            r#"open_pause_seconds{name="billing"} 0"#,
            r#"overdue_seconds{name="billing"} 30"#,
            r#"failures{name="billing",reason="panic"} 2"#,
            r#"skipped{name="billing",reason="overrun"} 3"#,
            r#"record_ahead{name="billing"} 1"#,
        ];
        assert_scrape(&expected);
        job.lock().expect("not poisoned").next_occurrence = None;
        expected[0] = r#"next_occurrence_timestamp_seconds{name="billing"} NaN"#;
        assert_scrape(&expected);
    });
}

/// Scrapes a node three times in ten seconds. Returns the last scrape and the metrics recorded for it.
fn scraped(recommended: bool) -> (String, Metrics) {
    let mut text = String::new();
    let mut value = Metrics::default();
    with_cluster(21, Config::lan(), 3, async |world| {
        let recorder =
            with_buckets(PrometheusBuilder::new().with_recommended_naming(recommended)).build_recorder();
        let reporter = Reporter::new(&[("node", "a")]);
        metrics::with_local_recorder(&recorder, describe);

        for seconds in [0, 3, 7] {
            sleep(secs(seconds)).await;
            value = metrics(&world, 0);
            metrics::with_local_recorder(&recorder, || reporter.record(&value));
            text = recorder.handle().render();
        }
    });
    (text, value)
}

/// Parses a scrape into values by series.
fn series(text: &str) -> BTreeMap<&str, f64> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let series = lines.map(|line| line.rsplit_once(' ').expect("a value"));
    series.map(|(series, value)| (series, value.parse().expect("a number"))).collect()
}

/// Returns the type of each metric in a scrape.
fn types(text: &str) -> BTreeMap<&str, &str> {
    text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect()
}

#[test]
fn histograms_have_the_prometheus_type_with_either_naming() {
    for recommended in [false, true] {
        let (text, value) = scraped(recommended);
        let (series, types) = (series(&text), types(&text));
        let mut probes = 0;
        for Sample { name, labels, value, .. } in value.samples() {
            let Value::Histogram(histogram) = value else { continue };
            let unit = TABLE
                .iter()
                .find(|metric| metric.name == name)
                .expect("the metric should be in the table")
                .unit;
            let name =
                if recommended && !name.ends_with(unit) { format!("{name}_{unit}") } else { name.into() };
            assert_eq!(types.get(&*name), Some(&"histogram"), "{name}");
            let labels: String = labels.iter().map(|(key, value)| format!(",{key}=\"{value}\"")).collect();
            let labels = format!("node=\"a\"{labels}");
            let of = |part: String| {
                let name = format!("{name}_{part}");
                *series.get(&*name).unwrap_or_else(|| panic!("no {name} in\n{text}"))
            };
            let mut below = 0;
            let bounds = histogram.bounds.iter().map(f64::to_string).chain(["+Inf".into()]);
            for (bound, n) in bounds.zip(&histogram.counts) {
                below += n;
                assert_eq!(of(format!("bucket{{{labels},le=\"{bound}\"}}")), below as f64, "{name} {bound}");
            }
            assert_eq!(of(format!("count{{{labels}}}")), below as f64, "{name}");
            let sum = of(format!("sum{{{labels}}}"));
            assert!((sum - histogram.sum).abs() <= 1e-9 * sum, "{name}: {sum}, not {}", histogram.sum);
            probes += if name.starts_with("memberlist_probe") { below } else { 0 };
        }
        assert!(probes > 10, "the node should have sent probes");
        // The rules of `promtool check metrics` for names, as far as the naming allows.
        for (name, kind) in types {
            assert!(text.contains(&format!("# HELP {name} ")), "{name} is not described");
            assert_eq!(name.ends_with("_total"), recommended && kind == "counter", "{name} is a {kind}");
            let parts = ["_bucket", "_count", "_sum", "_bucket_total"];
            assert!(!parts.iter().any(|part| name.ends_with(part)), "{name} has a reserved suffix");
        }
    }
}

/// Returns the kind, unit and labels of each metric in `docs/reference/metrics.md`, by name.
fn documented() -> BTreeMap<String, [String; 3]> {
    let text = include_str!("../../../docs/reference/metrics.md");
    let (_, text) = text.split_once("## All metrics").expect("the section with all metrics");
    let rows = text.lines().filter(|line| line.starts_with("| `memberlist_"));
    rows.map(parse_row).collect()
}

/// Returns the name in a row of the table of metrics, with the kind, unit and labels.
fn parse_row(row: &str) -> (String, [String; 3]) {
    let cells: Vec<_> = row.split('|').skip(1).map(|cell| cell.replace('`', "").trim().to_owned()).collect();
    let [name, kind, unit, labels] = cells.first_chunk().expect("a cell").clone();
    let kind = kind.split(',').next().unwrap_or_default().to_owned();
    (name, [kind, unit, labels])
}

#[test]
fn metrics_page_has_each_metric_with_its_kind_unit_and_labels() {
    let kind = |kind| match kind {
        Kind::Counter => "counter",
        Kind::Gauge => "gauge",
        Kind::Histogram => "histogram",
    };
    let table: BTreeMap<_, _> = TABLE
        .iter()
        .map(|m| (m.name.to_owned(), [kind(m.kind), m.unit, &m.labels.join(", ")].map(str::to_owned)))
        .collect();
    assert_eq!(documented(), table);
    assert_eq!(TABLE.len(), table.len(), "metric names should be unique");
}

#[test]
fn metrics_have_values_of_their_kind_with_their_labels() {
    with_cluster(22, Config::lan(), 2, async |world| {
        let mut metrics = metrics(&world, 0);
        // These nodes have no certificates.
        assert_eq!(metrics.certificate_expiry, None);
        metrics.certificate_expiry = Some(UNIX_EPOCH);
        // They host no keyed actors or jobs either.
        let keyed = metrics.keyed.entry("cart".into()).or_default();
        (keyed.slots, keyed.events, keyed.lost_states) =
            ([("open", 1)].into(), [("moved", 1)].into(), [("panic", 1)].into());
        metrics.jobs.entry("sweep".into()).or_default().events.insert("started", 1);
        metrics.rate_limits.entry("api".into()).or_default();
        let job = metrics.schedules.entry("billing".into()).or_default();
        (job.last_success, job.next_occurrence) = (Some(UNIX_EPOCH), Some(UNIX_EPOCH));
        (job.failures, job.skipped) = ([("error", 1)].into(), [("overrun", 1)].into());
        metrics.maps.entry("sessions".into()).or_default();
        metrics.topics.entry("chat".into()).or_default();
        metrics.registry.get_or_insert_default();
        let samples = metrics.samples();
        for Sample { name, labels, value, .. } in &samples {
            let metric = TABLE.iter().find(|m| m.name == *name).unwrap_or_else(|| panic!("{name}?"));
            let kind = match value {
                Value::Counter(_) => Kind::Counter,
                Value::Gauge(_) => Kind::Gauge,
                Value::Histogram(_) => Kind::Histogram,
            };
            assert_eq!(kind, metric.kind, "{name}");
            assert_eq!(labels.iter().map(|(key, _)| *key).collect::<Vec<_>>(), metric.labels, "{name}");
        }
        let seen: BTreeSet<_> = samples.iter().map(|sample| sample.name).collect();
        assert_eq!(seen.len(), TABLE.len(), "{:?}", TABLE.iter().find(|m| !seen.contains(m.name)));
    });
}

#[test]
fn detection_time_spans_from_failed_probe_to_declared_death() {
    paused(async {
        // Refused connections do not count as evidence of the crash.
        let config = Config { count_refusals: false, ..Config::lan() };
        let mut world = World::cluster(23, config.clone(), 5).await;
        sleep(secs(5)).await;
        let before: Vec<_> = (0..4).map(|i| metrics(&world, i)).collect();
        world.kill(4).await;
        let dead = |w: &World| w.all_hold(0..4, 4, MemberState::Dead);
        let took =
            world.wait_until(secs(60), dead).await.expect("the member should be declared dead").as_secs_f64();
        let (mut first_hand, mut accusations) = (0, 0);
        for (i, before) in before.iter().enumerate() {
            let after = metrics(&world, i);
            assert_eq!(after.suspect_messages - before.suspect_messages, 1);
            assert_eq!(after.dead_messages - before.dead_messages, 1);
            let suspicion = &after.suspicion_time["dead"];
            assert!(suspicion.count() == 1 && suspicion.sum > 0.0 && suspicion.sum < took, "{suspicion:?}");
            let own: u64 = after.suspicions_own.values().sum();
            first_hand += own;
            assert_eq!(after.detection_time.count(), own, "n00{i}");
            if own == 1 {
                let detection = after.detection_time.sum;
                assert!(detection >= suspicion.sum + config.probe_interval.as_secs_f64() - 0.1);
                // The measurement may be off by one polling interval.
                assert!(detection <= took + 0.1, "{detection} s of {took} s");
                assert_eq!(after.suspicions_own["no_answer"], 1);
                assert!(
                    after.probe_time.sum - before.probe_time.sum >= 0.9,
                    "the probe should last a full interval"
                );
            }
            accusations += after.accusers.values().sum::<u64>();
            assert_eq!((after.other_accusers, after.members["dead"]), (0, 1));
            let said = after.suspicions_heard.values().sum::<u64>() + own;
            assert_eq!(said, after.accusers.values().sum::<u64>());
        }
        assert!(first_hand >= 1 && accusations == 4, "{first_hand} of {accusations}");
        world.nodes.truncate(4);
    });
}

#[test]
fn unreachable_member_is_counted_until_it_is_dead() {
    with_cluster(25, Config::lan(), 4, async |world| {
        let counts = || {
            let metrics = metrics(&world, 0);
            [metrics.unreachable, metrics.members["suspect"], metrics.members["dead"]]
        };
        assert_eq!(counts(), [0, 0, 0]);
        world.network.unplug(addr(3));
        world.wait_until(secs(5), |_| counts() == [1, 1, 0]).await.expect("the member should be suspected");
        world.wait_until(secs(10), |_| counts() == [0, 0, 1]).await.expect("the member should be dead");
    });
}

#[test]
fn refutation_is_counted_by_its_sender_and_timed_by_its_receiver() {
    paused(async {
        // Delay gossip until the next round, so that the test can observe the suspicion.
        let config = Config { gossip_at_once: false, ..without_push_pull() };
        let world = World::cluster(24, config, 2).await;
        sleep(secs(5)).await;
        world.accuse(0, 1, "nobody");
        sleep(ms(100)).await;
        assert_eq!(metrics(&world, 0).members["suspect"], 1);
        let refuted = |w: &World| w.state(0, 1) == Some(MemberState::Alive);
        assert!(world.wait_until(secs(10), refuted).await.is_some());
        let (here, there) = (metrics(&world, 0), metrics(&world, 1));
        assert_eq!((there.refutations, here.refuted_by_others, here.refutations), (1, 1, 0));
        let times = &here.suspicion_time["refuted"];
        assert!(times.count() == 1 && times.sum >= 0.09, "{times:?}");
        assert_eq!(here.suspicions_heard["hearsay"], 1);
        assert_eq!(
            (here.accusers.len(), here.other_accusers),
            (0, 1),
            "unknown senders should not be counted by name"
        );
    });
}

#[test]
fn broadcast_counts_as_queued_and_is_timed_until_its_last_transmission() {
    with_cluster(25, without_push_pull(), 3, async |world| {
        sleep(secs(10)).await;
        assert_eq!(metrics(&world, 0).broadcasts_queued, 0);
        let spread = world.nodes[0].broadcast_bytes(Broadcast::new("x")).expect("the send should succeed");
        sleep(ms(1)).await;
        assert_eq!(metrics(&world, 0).broadcasts_queued, 1);
        let start = tokio::time::Instant::now();
        spread.await.expect("the send should succeed");
        let (took, times) = (start.elapsed().as_secs_f64(), &metrics(&world, 0).spread_time["user"]);
        assert!(times.count() == 1 && times.sum >= took && times.sum <= took + 0.1, "{times:?}, {took} s");
        assert!(metrics(&world, 0).spread_time["news"].count() > 0);
        assert!(metrics(&world, 0).gossip_time.count() > 0);
    });
}

#[test]
fn streams_and_push_pulls_are_counted_at_both_ends() {
    // Without `count_refusals`, the nodes open no stream to watch each other.
    let config = Config { count_refusals: false, ..without_push_pull() };
    with_cluster(26, config, 2, async |world| {
        sleep(secs(1)).await;
        let (seed, joiner) = (metrics(&world, 0), metrics(&world, 1));
        assert_eq!((seed.streams_accepted, joiner.states_dialled, joiner.streams_dialled), (1, 1, 1));
        assert_eq!((joiner.push_pull_time.count(), seed.push_pull_time.count()), (1, 0));
        assert_eq!((seed.streams_open, joiner.streams_open), (0, 0));
        // Only the frame and its length prefix are counted, not the stream header.
        assert_eq!(joiner.stream_bytes_received, seed.stream_bytes_sent);
        assert_eq!(joiner.stream_bytes_received, seed.state_size + 4);
        assert_eq!((seed.bytes_sent, joiner.bytes_sent), (joiner.bytes_received, seed.bytes_received));
    });
}
