//! The commands that query or change a running node.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use hyper::body::Bytes;
use rand::TryRng;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::{Client, Target};
use crate::output::{Failure, names, print, say, shown, span, table, text};
use crate::settings::tag;

mod raft;
mod status;
mod top;

#[derive(Subcommand)]
pub(crate) enum Ask {
    /// List the members as the node sees them, and say whether the others agree
    Members {
        /// Only those in this state
        #[arg(long, ignore_case = true, value_parser = ["alive", "suspect", "unreachable", "dead", "left"])]
        state: Option<String>,
        /// Only those with this tag
        #[arg(long, value_name = "NAME=VALUE", value_parser = tag)]
        tag: Vec<(String, String)>,
        /// Ask all others whether they agree, however many they are
        #[arg(long)]
        compare: bool,
        /// Go on with each change
        #[arg(long)]
        watch: bool,
    },
    /// Say in one line whether all is well; the exit status is 1 if not
    Status,
    /// Wait until the cluster is as it should be, for instance between two steps of an upgrade
    Wait {
        /// Until so many members are alive
        #[arg(long, value_name = "NUMBER", required_unless_present = "agree")]
        members: Option<usize>,
        /// Until all see the same members
        #[arg(long)]
        agree: bool,
        /// Give up after this time
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = humantime::parse_duration)]
        timeout: Duration,
    },
    /// Say why a member was suspected or declared dead
    Why {
        /// The member's name
        name: String,
    },
    /// Say what the node is, and whether it has joined
    Info,
    /// Print each change of the members as it comes
    Events {
        /// Go on after the node's restarts
        #[arg(long)]
        follow: bool,
    },
    /// Print the last lines of the node's log, and then each new one
    Monitor {
        /// Down to this level. The node's own log stays as it is
        #[arg(long, value_name = "LEVEL", default_value = "info", ignore_case = true,
            value_parser = ["error", "warn", "info", "debug", "trace"])]
        log_level: String,
        /// Go on after the node's restarts
        #[arg(long)]
        follow: bool,
    },
    /// Say what is wrong, on this node and on the others
    Doctor,
    /// Print the node's metrics
    Metrics,
    /// Measure the round-trip time to a member
    Rtt {
        /// The member's name
        name: String,
        /// The member that measures, if that is not the node
        #[arg(long, value_name = "NAME")]
        from: Option<String>,
    },
    /// Show the members again and again, with round trips and what flaps
    Top,
    /// Print all that a report of a fault needs, without keys, as JSON
    Debug,
    /// Join the cluster of other nodes
    Join {
        /// Their addresses or names
        #[arg(required = true)]
        seeds: Vec<String>,
    },
    /// Leave the cluster; an agent ends then
    Leave,
    /// Declare that a dead member will not come back
    ForceLeave {
        /// The member's name
        name: String,
    },
    /// Change the node's tags
    #[command(subcommand)]
    Tags(Tags),
    /// Mark the node as one that gets no more work: it stays a member, and is not ready
    Drain {
        /// Take the mark away
        #[arg(long)]
        off: bool,
    },
    /// See and change the cluster's keys
    #[command(subcommand)]
    Keys(Keys),
    /// Change the label of the whole cluster
    Label {
        /// The new label
        label: String,
    },
    /// Show the voters of a Raft group, or change them; the exit status is 1 without a leader
    Raft(raft::Raft),
}

#[derive(Subcommand)]
pub(crate) enum Tags {
    /// Set tags; the others stay
    Set {
        /// The tags
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = tag)]
        tags: Vec<(String, String)>,
    },
    /// Delete tags
    Delete {
        /// Their names
        #[arg(required = true)]
        names: Vec<String>,
    },
}

#[derive(Subcommand)]
pub(crate) enum Keys {
    /// List the keys, and the nodes that have them
    List,
    /// Let this node alone accept a key
    Install {
        /// The file with the key
        file: PathBuf,
    },
    /// Let this node alone encrypt with a key that it accepts
    Use {
        /// The key's id, or its file
        id: String,
    },
    /// Let this node alone accept a key no more
    Remove {
        /// The key's id, or its file
        id: String,
    },
    /// Give all nodes another key, and take the old ones away
    Rotate {
        /// The file with the new key, which is made if there is none. Nodes that are added later
        /// need it
        file: PathBuf,
        /// A dead member that will not come back, or will be given the key by hand: it is declared
        /// to have left
        #[arg(long, value_name = "NAME")]
        without: Vec<String>,
    },
}

pub(crate) async fn run(ask: Ask, target: &Target, json: bool) -> Result<(), Failure> {
    let node = Client::to(target)?;
    match ask {
        Ask::Wait { members, agree, timeout } => status::wait(&node, json, members, agree, timeout).await,
        Ask::Status => status::status(&node, json).await,
        Ask::Members { state, tag, compare, watch } => {
            let compare = if compare { "always" } else { "few" };
            let mut answer = node.get(&format!("/v1/members?compare={compare}")).await?;
            let wanted = |member: &Value| {
                let is_in = |state: &String| {
                    let state = state.to_lowercase();
                    member["state"] == state.as_str() || state_of(member) == state
                };
                state.as_ref().is_none_or(is_in)
                    && tag.iter().all(|(name, value)| member["tags"][name] == value.as_str())
            };
            if let Some(members) = answer["members"].as_array_mut() {
                members.retain(&wanted);
            }
            say(&answer, json, members)?;
            if watch { events(&node, json, true, false, wanted).await } else { Ok(()) }
        }
        Ask::Why { name } => {
            let answer = node.get(&format!("/v1/members/{}/why?compare=few", escaped(&name))).await?;
            say(&answer, json, |answer| why(&name, answer))
        }
        Ask::Info => say(&node.get("/v1/info").await?, json, info),
        Ask::Events { follow } => events(&node, json, false, follow, |_| true).await,
        Ask::Monitor { log_level, follow } => {
            let path = format!("/v1/logs?level={}", escaped(&log_level));
            // After a new connection the last lines come again. They are recognised by the time at
            // their beginning.
            let mut last = String::new();
            let new = |line: Value| {
                let time = text(&line["text"]).split(' ').next().unwrap_or_default().to_owned();
                if follow && time <= last {
                    return Ok(());
                }
                last = time;
                say(&line, json, |line| text(&line["text"]))
            };
            followed(&node, &path, follow, new).await
        }
        Ask::Doctor => {
            let answer = node.get("/v1/doctor").await?;
            say(&answer, json, findings)?;
            match answer["findings"].as_array().map_or(0, Vec::len) {
                0 => Ok(()),
                1 => Err(Failure::refused("1 finding".to_owned())),
                found => Err(Failure::refused(format!("{found} findings"))),
            }
        }
        Ask::Metrics => print(&node.text(Method::GET, "/metrics", Bytes::new()).await?),
        Ask::Top => top::run(&node, json).await,
        Ask::Debug => debug(&node, json).await,
        Ask::Rtt { name, from } => {
            let from = from.map(|from| format!("?from={}", escaped(&from))).unwrap_or_default();
            let answer = node.get(&format!("/v1/members/{}/rtt{from}", escaped(&name))).await?;
            say(&answer, json, rtt)?;
            if answer["answered"] == 0 {
                Err(Failure::refused(format!("{name} does not answer")))
            } else {
                Ok(())
            }
        }
        Ask::Join { seeds } => {
            let answer = node.post("/v1/join", &json!({ "seeds": seeds })).await?;
            say(&answer, json, |answer| format!("joined {}", names(&answer["reached"])))
        }
        Ask::Leave => {
            let answer = node.post("/v1/leave", &json!({})).await?;
            let told = |answer: &Value| match answer["announced"] == true {
                true => "left",
                false => "left, but nobody was told: the others will hold the node for dead",
            };
            say(&answer, json, |answer| told(answer).to_owned())
        }
        Ask::ForceLeave { name } => {
            let answer = node.post("/v1/force-leave", &json!({ "name": name })).await?;
            say(&answer, json, |_| format!("{} has left, for all members", shown(&name)))
        }
        Ask::Tags(change) => {
            let change = match change {
                Tags::Set { tags } => {
                    json!({ "set": tags.into_iter().collect::<std::collections::BTreeMap<_, _>>() })
                }
                Tags::Delete { names } => json!({ "delete": names }),
            };
            say(&node.post("/v1/tags", &change).await?, json, |answer| tags(&answer["tags"]))
        }
        Ask::Drain { off } => {
            let answer = node.post("/v1/drain", &json!({ "on": !off })).await?;
            say(&answer, json, |_| {
                if off { "it takes work again" } else { "it gets no more work" }.to_owned()
            })
        }
        Ask::Keys(command) => keys(&node, command, json).await,
        Ask::Raft(command) => raft::run(&node, command, json).await,
        Ask::Label { label } => {
            let answer = node.post("/v1/label", &json!({ "label": label })).await?;
            rolled(&answer, json, &format!("the label {label:?}"))
        }
    }
}

/// Prints everything that a report of a fault needs.
async fn debug(node: &Client, json: bool) -> Result<(), Failure> {
    let mut all = json!({});
    for (name, path) in [
        ("info", "/v1/info"),
        ("members", "/v1/members?compare=few"),
        ("doctor", "/v1/doctor"),
        ("keys", "/v1/keys"),
    ] {
        // What cannot be read, such as the keys of a cluster without any, is reported with its
        // error.
        all[name] = node.get(path).await.unwrap_or_else(|failure| json!({ "error": format!("{failure:?}") }));
    }
    for (name, path) in [("metrics", "/metrics"), ("log", "/v1/logs?follow=false")] {
        let text = node.text(Method::GET, path, Bytes::new()).await;
        let text = text.unwrap_or_else(|failure| format!("{failure:?}"));
        // Lines of the log come as events.
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with("event: "));
        all[name] = lines.map(|line| line.strip_prefix("data: ").unwrap_or(line)).collect();
    }
    print(&if json { all.to_string() } else { format!("{all:#}") })
}

async fn keys(node: &Client, command: Keys, json: bool) -> Result<(), Failure> {
    match command {
        Keys::List => say(&node.get("/v1/keys").await?, json, key_list),
        Keys::Install { file } => {
            let answer = node.post("/v1/keys/install", &json!({ "key": read_key(&file)? })).await?;
            say(&answer, json, |answer| format!("{} is accepted by this node", text(&answer["installed"])))
        }
        Keys::Use { id } => {
            let answer = node.post("/v1/keys/use", &json!({ "id": key_id(&id)? })).await?;
            say(&answer, json, |answer| format!("this node encrypts with {}", text(&answer["in_use"])))
        }
        Keys::Remove { id } => {
            let answer = node.post("/v1/keys/remove", &json!({ "id": key_id(&id)? })).await?;
            say(&answer, json, |answer| {
                format!("{} is not accepted by this node any more", text(&answer["removed"]))
            })
        }
        Keys::Rotate { file, without } => {
            let key = match read_key(&file) {
                Ok(key) => key,
                Err(_) if !file.exists() => make_key(&file)?,
                Err(failure) => return Err(failure),
            };
            for name in without {
                node.post("/v1/force-leave", &json!({ "name": name })).await?;
            }
            let answer = node.post("/v1/keys/rotate", &json!({ "key": key })).await?;
            rolled(&answer, json, &format!("the key {}", text(&answer["key"])))
        }
    }
}

/// Prints how far a change of the whole cluster has come.
fn rolled(answer: &Value, json: bool, what: &str) -> Result<(), Failure> {
    let (nodes, acknowledged) = (&answer["nodes"], &answer["acknowledged"]);
    if answer["done"] == true {
        let forgotten = names(&answer["forgotten_at"]);
        return say(answer, json, |_| match forgotten.is_empty() {
            true => format!("all {nodes} nodes have {what}"),
            false => format!(
                "all {nodes} nodes have {what}\nAfter a restart {forgotten} would have the old one again: nothing is kept there. \
                 Change the settings, too"
            ),
        });
    }
    if json {
        print(&answer.to_string())?;
    }
    let failed = answer["failed"].as_object().into_iter().flatten();
    let failed: String = failed.map(|(name, why)| format!("\n  {}: {}", shown(name), text(why))).collect();
    let begun = match answer["step"].as_str() {
        Some(step) => format!(
            "has stopped at the step {step:?}, which holds at {acknowledged} of {nodes} nodes. Not at"
        ),
        None => "is not given to anybody yet, since these nodes would be locked out:".to_owned(),
    };
    Err(Failure::refused(format!(
        "{what} {begun}{failed}\nRun the same command again once they are back. Of one that will not come back say so first, with \
         `force-leave`"
    )))
}

/// Reads a stream of a node until it ends, or if it `outlasts` the node, for ever.
async fn followed(
    node: &Client,
    path: &str,
    outlasts: bool,
    mut each: impl FnMut(Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut is_told = false;
    loop {
        let read = node.events(path, |event| {
            is_told = false;
            each(event)
        });
        match read.await {
            Err(Failure::NoNode(why)) if outlasts => {
                if !std::mem::replace(&mut is_told, true) {
                    eprintln!("{}: waiting for it", shown(&why));
                }
                sleep(Duration::from_secs(1)).await;
            }
            end => return end,
        }
    }
}

/// Prints the events about wanted members, without the first snapshot if that `is_known`.
async fn events(
    node: &Client,
    json: bool,
    is_known: bool,
    follow: bool,
    wanted: impl Fn(&Value) -> bool,
) -> Result<(), Failure> {
    let mut skip = is_known;
    followed(node, "/v1/events", follow, |event| {
        if std::mem::take(&mut skip) || event["member"].is_object() && !wanted(&event["member"]) {
            return Ok(());
        }
        let time = text(&event["time"]);
        say(&event, json, |event| format!("{}  {}", time.get(11..19).unwrap_or(&time), text(&event["text"])))
    })
    .await
}

/// A member's state. The node holds one that is unreachable for a suspect, too.
fn state_of(member: &Value) -> String {
    if member["unreachable"] == true { "unreachable".to_owned() } else { text(&member["state"]) }
}

fn members(answer: &Value) -> String {
    let members: Vec<_> = answer["members"].as_array().into_iter().flatten().collect();
    let mut rows = vec![["NAME", "ADDRESS", "STATE", "FOR", "RTT", "TAGS"].map(str::to_owned).to_vec()];
    rows.extend(members.iter().map(|member| {
        let rtt = member["rtt_ms"].as_f64().map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        let mut notes = tags(&member["tags"]);
        if let Some(why) = member["why"].as_object() {
            let others = names(&why["confirmed_by"]);
            let by =
                if others.is_empty() { text(&why["by"]) } else { format!("{}, {others}", text(&why["by"])) };
            notes = format!("{notes}  {}; found by {by}", text(&why["evidence"]["text"])).trim().to_owned();
        }
        if member["probation"].is_string() {
            notes = text(&member["probation"]);
        }
        vec![
            text(&member["name"]),
            text(&member["addr"]),
            state_of(member),
            span(&member["seconds_in_state"]),
            rtt,
            notes,
        ]
    }));
    let count = |state: &str| members.iter().filter(|member| state_of(member) == state).count();
    let counts = ["alive", "suspect", "unreachable", "dead", "left"].map(|state| (count(state), state));
    let counts: Vec<_> =
        counts.iter().filter(|(n, _)| *n > 0).map(|(n, state)| format!("{n} {state}")).collect();
    format!("{}\n{}; {}", table(&rows), counts.join(", "), agreement(&answer["views"]))
}

/// The text about whether all nodes see the same members.
fn agreement(views: &Value) -> String {
    if views.is_null() {
        return "--compare asks the others whether they agree".to_owned();
    }
    let number = |key: &str| views[key].as_array().map_or(0, Vec::len);
    let mut parts = Vec::new();
    match (number("agree"), number("differ")) {
        (0 | 1, 0) => {}
        (agree, 0) => parts.push(format!("{agree} nodes agree")),
        (_, _) => parts.push(format!("others see something else: {}", names(&views["differ"]))),
    }
    if views["comparing"] == true {
        parts.push("comparing, since there is news".to_owned());
    } else if number("unknown") > 0 {
        parts.push(format!("not known what others see: {}", names(&views["unknown"])));
    }
    if parts.is_empty() { "nobody else to compare with".to_owned() } else { parts.join("; ") }
}

fn tags(tags: &Value) -> String {
    let tags = tags.as_object().into_iter().flatten();
    tags.map(|(name, value)| format!("{}={}", shown(name), text(value))).collect::<Vec<_>>().join(" ")
}

fn why(name: &str, answer: &Value) -> String {
    let member = &answer["member"];
    let mut lines = vec![match member.is_null() {
        true => format!("{} is no member any more", shown(name)),
        false => format!(
            "{} at {}: {} for {}",
            text(&member["name"]),
            text(&member["addr"]),
            state_of(member),
            span(&member["seconds_in_state"])
        ),
    }];
    if member["probation"].is_string() {
        lines.push(format!("it is {}", text(&member["probation"])));
    }
    let seen: Vec<_> = answer["seen_as"].as_object().into_iter().flatten().collect();
    if seen.len() > 1 {
        let seen: Vec<_> = seen.iter().map(|(state, by)| format!("{state} for {}", names(by))).collect();
        lines.push(format!("the nodes differ: {}", seen.join("; ")));
    }
    for accusation in answer["accusations"].as_array().into_iter().flatten() {
        let confirmed = names(&accusation["confirmed_by"]);
        let confirmed =
            if confirmed.is_empty() { String::new() } else { format!("; confirmed by {confirmed}") };
        lines.push(format!(
            "{} ago  {} accuses it: {}{confirmed}",
            span(&accusation["seconds_ago"]),
            text(&accusation["by"]),
            text(&accusation["evidence"]["text"])
        ));
        let outcome = &accusation["outcome"];
        lines.push(match outcome["kind"].as_str() {
            Some("dead") => format!("{} ago  declared dead", span(&outcome["seconds_ago"])),
            Some("refuted") => format!("{} ago  it answered that it runs", span(&outcome["seconds_ago"])),
            Some("left") => format!("{} ago  it has left", span(&outcome["seconds_ago"])),
            _ => "not decided yet".to_owned(),
        });
    }
    if lines.len() == 1 {
        lines.push("nobody has accused it".to_owned());
    } else if member["state"] == "alive"
        && lines.last().is_some_and(|last| last.contains("declared dead") || last.contains("has left"))
    {
        lines.push(format!("{} ago  it is back", span(&member["seconds_in_state"])));
    }
    lines.join("\n")
}

fn findings(answer: &Value) -> String {
    let found = answer["findings"].as_array().into_iter().flatten();
    let rows: Vec<_> = found
        .map(|finding| vec![text(&finding["about"]), text(&finding["at"]), text(&finding["text"])])
        .collect();
    if rows.is_empty() { "nothing is wrong".to_owned() } else { table(&rows) }
}

fn info(answer: &Value) -> String {
    let keys = names(&answer["keys"]);
    let rows = [
        ("name", text(&answer["node"])),
        ("address", text(&answer["addr"])),
        ("state", format!("{} for {}", text(&answer["state"]), span(&answer["seconds"]))),
        ("joined", text(&answer["join"])),
        ("members", answer["members"].to_string()),
        ("health", format!("{} (0 is good)", answer["health"])),
        ("label", text(&answer["label"])),
        ("keys", if keys.is_empty() { "none: nothing is encrypted".to_owned() } else { keys }),
        ("tags", tags(&answer["tags"])),
        ("version", text(&answer["version"])),
    ];
    table(&rows.map(|(name, value)| vec![name.to_owned(), value]))
}

fn rtt(answer: &Value) -> String {
    let time = answer["rtt_ms"].as_f64().map_or_else(|| "no answer".to_owned(), |ms| format!("{ms:.3} ms"));
    format!(
        "{}: {time}, {} of {} pings answered",
        text(&answer["member"]),
        answer["answered"],
        answer["sent"]
    )
}

fn key_list(answer: &Value) -> String {
    let mut rows = vec![["KEY", "NODES", "IN USE AT", "MISSING AT"].map(str::to_owned).to_vec()];
    rows.extend(answer["keys"].as_array().into_iter().flatten().map(|key| {
        let nodes = format!("{} of {}", key["nodes"], answer["nodes"]);
        vec![text(&key["id"]), nodes, names(&key["used_by"]), names(&key["missing_at"])]
    }));
    let unknown = names(&answer["unknown"]);
    let unknown = if unknown.is_empty() { String::new() } else { format!("\nunknown: {unknown}") };
    table(&rows) + &unknown
}

/// Escapes a name for use in a path.
fn escaped(name: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(escape).collect()
}

/// The id of a key: as `keys list` shows it, or of the key in a file.
fn key_id(text: &str) -> Result<String, Failure> {
    let path = Path::new(text);
    if !path.is_file() {
        return Ok(text.to_owned());
    }
    let key = read_key(path)?.parse::<actix_memberlist::Key>();
    key.map(|key| key.id().to_string()).map_err(|error| Failure::usage(format!("{text}: {error}")))
}

fn read_key(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// 32 random bytes in hexadecimal digits.
fn random() -> Result<String, Failure> {
    let mut bytes = [0; 32];
    rand::rngs::SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(|error| Failure::refused(format!("no random bytes: {error}")))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Makes a key in a new file, which only this user can read.
fn make_key(path: &Path) -> Result<String, Failure> {
    let key = random()?;
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = made.and_then(|mut file| writeln!(file, "{key}").and_then(|()| file.sync_all()));
    written.map_err(|error| match error.kind() {
        ErrorKind::NotFound => Failure::usage(format!("{}: its folder does not exist", path.display())),
        _ => Failure::usage(format!("{}: {error}", path.display())),
    })?;
    Ok(key)
}

pub(crate) fn keygen(file: Option<&Path>, json: bool) -> Result<(), Failure> {
    match file {
        Some(path) => {
            make_key(path)?;
            say(&json!({ "file": path }), json, |_| format!("{} has a new key", path.display()))
        }
        None => say(&json!({ "key": random()? }), json, |object| text(&object["key"])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_stays_one_part_of_a_path_whatever_is_in_it() {
        assert_eq!(escaped("n1"), "n1");
        assert_eq!(escaped("../a b?ä"), "%2E%2E%2Fa%20b%3F%C3%A4");
    }

    #[test]
    fn members_are_listed_with_what_is_known_of_the_dead() {
        let why = json!({ "by": "n3", "confirmed_by": ["n5"], "evidence": { "text": "no answer" } });
        let answer = json!({
            "members": [
                { "name": "n1", "addr": "10.0.0.1:7946", "state": "alive", "seconds_in_state": 90_061.5, "rtt_ms": 0.31,
                  "tags": { "role": "web" } },
                { "name": "n4", "addr": "10.0.0.4:7946", "state": "dead", "seconds_in_state": 130, "rtt_ms": null, "tags": {},
                  "why": why },
                { "name": "n5", "addr": "10.0.0.5:7946", "state": "suspect", "unreachable": true, "seconds_in_state": 1,
                  "rtt_ms": 0.2, "tags": {} },
            ],
            "views": { "agree": ["n1", "n2"], "differ": [], "unknown": [] },
        });
        assert_eq!(
            members(&answer),
            "NAME  ADDRESS        STATE        FOR     RTT     TAGS\n\
             n1    10.0.0.1:7946  alive        1d 1h   0.3 ms  role=web\n\
             n4    10.0.0.4:7946  dead         2m 10s  -       no answer; found by n3, n5\n\
             n5    10.0.0.5:7946  unreachable  1s      0.2 ms\n\
             1 alive, 1 unreachable, 1 dead; 2 nodes agree"
        );
    }

    #[test]
    fn why_of_an_unreachable_member_reads_as_a_story() {
        let evidence = json!({ "text": "its host is silent: no answer, and no connection, nor for 3 others that tried" });
        let open = json!({ "by": "n2", "confirmed_by": [], "evidence": evidence, "seconds_ago": 1, "outcome": { "kind": "open" } });
        let member = json!({ "name": "n4", "addr": "10.0.0.4:7946", "state": "suspect", "unreachable": true, "seconds_in_state": 1 });
        assert_eq!(
            why("n4", &json!({ "member": member, "accusations": [open] })),
            "n4 at 10.0.0.4:7946: unreachable for 1s\n\
             1s ago  n2 accuses it: its host is silent: no answer, and no connection, nor for 3 others that tried\n\
             not decided yet"
        );
    }
}
