//! Tests that compare the table in `docs/reference/settings.md` with the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use super::Config;

const TABLE: &str = include_str!("../../docs/reference/settings.md");

struct Row {
    defaults: [&'static str; 3],
    range: &'static str,
}

/// Returns the table rows, keyed by setting name.
fn rows() -> BTreeMap<&'static str, Row> {
    let (_, settings) = TABLE.split_once("## All settings").unwrap();
    let (settings, _) = settings.split_once("\n## ").unwrap();
    let rows = settings.lines().filter(|line| line.starts_with("| `")).map(|line| {
        let cells: Vec<_> = line.trim_matches('|').split(" | ").map(str::trim).collect();
        let [name, does, lan, wan, local, range] = cells[..] else { panic!("{line}") };
        assert!(does.len() > 4, "{line}");
        (name.trim_matches('`'), Row { defaults: [lan, wan, local], range })
    });

    let rows: Vec<_> = rows.collect();
    let len = rows.len();
    let rows = BTreeMap::from_iter(rows);
    assert_eq!(rows.len(), len, "a setting has two rows");
    rows
}

fn shown(value: &Value) -> String {
    match value {
        Value::Null => "none".into(),
        Value::Array(list) if list.is_empty() => "none".into(),
        Value::String(text) => text.clone(),
        Value::Object(map) => {
            // The order depends on a feature of `serde_json` that other crates may turn on.
            let sorted: BTreeSet<_> = map.iter().map(|(name, value)| format!("{name} {value}")).collect();
            Vec::from_iter(sorted).join(", ")
        }
        other => other.to_string(),
    }
}

/// Returns the formatted settings by name, with the fields of `restarts` flattened.
fn settings(config: &Config) -> BTreeMap<String, String> {
    let Value::Object(map) = serde_json::to_value(config).unwrap() else { panic!() };
    let mut all = BTreeMap::new();
    for (name, value) in map {
        match value {
            Value::Object(inner) if name == "restarts" => {
                all.extend(inner.iter().map(|(inner, value)| (format!("{name}.{inner}"), shown(value))));
            }
            value => {
                all.insert(name, shown(&value));
            }
        }
    }
    all
}

#[test]
fn the_table_names_each_setting_and_its_three_defaults() {
    let rows = rows();
    for (i, config) in [Config::lan(), Config::wan(), Config::local()].iter().enumerate() {
        let expected: BTreeMap<String, String> =
            rows.iter().map(|(name, row)| (name.to_string(), row.defaults[i].to_owned())).collect();
        assert_eq!(expected, settings(config));
    }
}

/// Returns the default configuration with one setting overridden.
fn with(name: &str, value: Value) -> Config {
    let mut data = match name.split_once('.') {
        Some((outer, inner)) => json!({ outer: { inner: value } }),
        None => json!({ name: value }),
    };
    // Adjust the related setting, so that only the range under test applies.
    match name {
        "probe_timeout" | "frozen_host_limit" => data["probe_interval"] = "0s".into(),
        "probe_interval" => data["probe_timeout"] = "1ms".into(),
        _ => {}
    }
    serde_json::from_value(data).unwrap()
}

/// The values of a setting on both sides of the ends of its range.
struct Boundaries {
    inside: Vec<Value>,
    outside: Vec<Value>,
}

fn duration_boundaries(min: &str, max: &str, allows_zero: bool) -> Boundaries {
    let [min, max] = [min, max].map(|text| humantime::parse_duration(text).unwrap());
    let step = Duration::from_micros(1);
    let written = |duration| Value::String(humantime::format_duration(duration).to_string());

    let mut inside = vec![written(min), written(max)];
    let mut outside = vec![written(min - step), written(max + step)];
    let side_of_zero = if allows_zero { &mut inside } else { &mut outside };
    side_of_zero.push(written(Duration::ZERO));
    Boundaries { inside, outside }
}

/// `range` says whether the numbers are values, or lengths of a list.
fn number_boundaries(min: &str, max: &str, range: &str) -> Boundaries {
    let [min, max] = [min, max].map(|text| text.parse::<u64>().unwrap());
    let written = |number: u64| {
        if range.ends_with("names") {
            (0..number).map(|index| json!(format!("n{index}"))).collect()
        } else if range.ends_with("networks") {
            (0..number).map(|_| json!("10.0.0.0/8")).collect()
        } else {
            json!(number)
        }
    };

    let outside = min.checked_sub(1).into_iter().chain([max + 1]);
    Boundaries { inside: vec![written(min), written(max)], outside: outside.map(written).collect() }
}

#[test]
fn documented_ranges_match_validation() {
    let mut checked = 0;
    for (name, Row { range, .. }) in rows() {
        let Some((min, rest)) = range.split_once(" to ") else { continue };
        let max = rest.split([',', ' ']).next().unwrap();
        let is_duration = humantime::parse_duration(max).is_ok() && max.parse::<u64>().is_err();
        let Boundaries { inside, outside } = if is_duration {
            duration_boundaries(min, max, rest.contains(", or 0"))
        } else {
            number_boundaries(min, max, range)
        };

        for value in inside {
            assert_eq!(with(name, value.clone()).validate(), Ok(()), "{name} = {}", shown(&value));
        }
        for value in outside {
            let error = with(name, value.clone()).validate().expect_err(name);
            assert_eq!(error.field, name, "{}", shown(&value));
        }
        checked += 1;
    }
    assert!(checked > 35, "{checked}");
}
