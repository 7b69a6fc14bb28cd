//! Checks that each input in `user_input.jsonl` is parsed correctly, or rejected with the right reason, by
//! the library's parsers.

use actix_memberlist::config::Preset;
use actix_memberlist::discover::{Discover, FromFile};
use actix_memberlist::{BindAddr, Cluster, Config, Key, Seed, Wire};
use data_encoding::HEXLOWER;
use memberlist_protocol::config::address::DEFAULT_PORT;
use memberlist_tests::directory::Directory;
use memberlist_tests::log::Log;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Row {
    kind: String,
    text: String,
    /// The expected value.
    result: Option<Value>,
    /// Words that the error contains.
    #[serde(default)]
    error_names: Vec<String>,
}

fn setting(line: &str) -> Result<Config, String> {
    toml::from_str(line).map_err(|error: toml::de::Error| error.to_string())
}

fn with_port(seeds: impl IntoIterator<Item = Seed>) -> Value {
    seeds.into_iter().map(|seed| seed.0.or_port(DEFAULT_PORT).to_string()).collect()
}

/// Reads a text as the library does, and returns the result in the form of the rows.
async fn read(kind: &str, text: &str, log: &Log) -> Result<Value, String> {
    Ok(match kind {
        "span" => {
            json!({ "ms": setting(&format!("dead_retention = {text}"))?.dead_retention.as_millis() as u64 })
        }
        "size" => json!({ "bytes": setting(&format!("max_message_size = {text}"))?.max_message_size }),
        "network" => {
            let config = setting(&format!("cidrs_allowed = [{text:?}]"))?;
            json!({ "network": config.cidrs_allowed.expect("a list")[0].to_string() })
        }
        "bind" => {
            let bind: BindAddr = match text.parse() {
                Ok(bind) => bind,
                // Return the error that the builder reports for the same input.
                Err(_) => return Err(started(Cluster::builder("a").bind_addr(text)).await),
            };
            json!({ "address": bind.0.or_port(DEFAULT_PORT).to_string() })
        }
        "seed" => match Seed::list(text) {
            Ok(seeds) if !seeds.is_empty() => json!({ "seeds": with_port(seeds) }),
            _ => return Err(started(Cluster::builder("a").seeds([text.to_owned()])).await),
        },
        "key" => {
            let key: Key = text.parse().map_err(|error| format!("{error} {error:?}"))?;
            json!({ "hex": HEXLOWER.encode(key.as_bytes()) })
        }
        "preset" => {
            let preset: Preset = text.parse().map_err(|error| format!("{error}"))?;
            assert_eq!(setting(&format!("preset = {text:?}")), Ok(preset.into()));
            json!({ "preset": format!("{preset:?}").to_lowercase() })
        }
        "wire" => {
            let wire: Wire = text.parse().map_err(|error| format!("{error}"))?;
            assert_eq!(setting(&format!("wire = {text:?}")).map(|config| config.wire), Ok(wire));
            json!({ "wire": wire })
        }
        "field" => {
            let error = setting(&format!("{text} = 1")).expect_err("there is no such field");
            assert_eq!(error.matches('`').count(), 4, "the error should suggest only one name: {error}");
            return Err(error);
        }
        "seeds_file" => {
            let dir = Directory::new();
            let file = dir.write("typed", text);
            log.clear();
            let seeds = FromFile::new(file).seeds().await.map_err(|error| error.to_string())?;
            let seeds = with_port(seeds.iter().map(|seed| seed.parse().expect("a seed")));
            let mut result = json!({ "seeds": seeds });
            let said: Vec<_> = log.lines().into_iter().map(|line| line.text + &line.fields).collect();
            if !said.is_empty() {
                result["warning_names"] = said.join("\n").into();
            }
            result
        }
        _ => panic!("no reader for {kind}"),
    })
}

/// Returns the error with which a node fails to start.
async fn started(builder: actix_memberlist::ClusterBuilder) -> String {
    builder.start().await.expect_err("nothing is bound").to_string()
}

/// Returns whether a message contains part of a key.
fn repeats(message: &str, key: &str) -> bool {
    let key: Vec<char> = key.chars().collect();
    key.windows(5).any(|part| message.contains(&String::from_iter(part)))
}

#[test]
fn user_input_is_parsed_correctly_or_rejected_with_a_reason() {
    Log::of(|log| async move {
        let rows =
            include_str!("user_input.jsonl").lines().map(|row| serde_json::from_str::<Row>(row).expect(row));
        let mut wrong = Vec::new();
        for Row { kind, text, result, error_names } in rows {
            let read = read(&kind, &text, &log).await;
            let right = match (&read, result) {
                (Ok(read), Some(mut result)) => {
                    let named = result.as_object_mut().and_then(|result| result.remove("warning_names"));
                    let mut read = read.clone();
                    let said = read.as_object_mut().and_then(|read| read.remove("warning_names"));
                    let says = |word: &Value| {
                        said.as_ref()
                            .and_then(Value::as_str)
                            .zip(word.as_str())
                            .is_some_and(|(said, word)| said.contains(word))
                    };
                    read == result
                        && said.is_some() == named.is_some()
                        && named.iter().flat_map(|named| named.as_array().expect("words")).all(says)
                }
                (Err(error), None) => {
                    error_names.iter().all(|name| error.contains(name))
                        && !(kind == "key" && repeats(error, &text))
                }
                _ => false,
            };
            if !right {
                wrong.push(format!("{kind} {text:?}: {read:?}"));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    });
}

#[test]
fn invalid_line_in_a_seed_file_is_logged_once() {
    Log::of(|log| async move {
        let dir = Directory::new();
        let file = dir.file("lines");
        let path = file.display().to_string();
        let mut source = FromFile::new(file);
        for (text, said) in [
            ("10.0.0.1\nhttp://a\n", &["line 2"][..]),
            ("10.0.0.1\nhttp://a\n", &[]),
            ("10.0.0.1\n10.0.0.2\nhttp://a\ndb:x", &["line 4"]),
            ("10.0.0.1\n", &[]),
            ("10.0.0.1\nhttp://a\n", &["line 2"]),
        ] {
            dir.write("lines", text);
            log.clear();
            assert_eq!(source.seeds().await.expect("the file should be readable")[0], "10.0.0.1");
            let lines = log.lines();
            assert_eq!(lines.len(), said.len(), "{text:?}: {lines:?}");
            for (line, said) in lines.iter().zip(said) {
                let names = line.text.contains(said) && line.text.contains(&path);
                assert!(names && !line.text.contains("line 3"), "{line:?}");
            }
        }
    });
}
