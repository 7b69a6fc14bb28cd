//! Samples of the commands, responses and records that the replicas of a scheduled job exchange. A test uses them to
//! check that these formats stay compatible with the releases.

use actix_memberlist::{Json, MessageType, PeerMessage};
use memberlist_catalog::{Catalog, message};

use super::control::{Command, JobCommand, Reply};
use super::record::Record;

const COMMANDS: [&str; 4] =
    [r#""run""#, r#"{"pause":null}"#, r#"{"pause":{"secs":1,"nanos":2}}"#, r#""resume""#];

const REPLIES: [&str; 6] = [
    r#"{"done":{"name":"report","schedule":"every 1h","owner":"a","next_run":"2027-01-15T09:00:00Z",
        "paused":true,"paused_until":"2027-01-15T10:00:00Z","overdue_seconds":1.5,
        "runs":[{"node":"b","started":"2027-01-15T08:00:01Z","scheduled_for":"2027-01-15T08:00:00Z",
        "outcome":"failed","seconds":2.5,"error":"why"}]}}"#,
    r#""not_scheduled""#,
    r#""not_owner""#,
    r#""running""#,
    r#""timed_out""#,
    r#"{"unconfirmed":"why"}"#,
];

const RECORDS: [&str; 3] = [
    r#"{"created":1,"schedule":"every 1h","since":2,"revision":3,
        "latest":{"time":4,"state":"running","attempts":5,"failures":6,"ended":7,"duration":8,"spans_downtime":true},
        "last_success":{"occurrence":9,"ended":10,"duration":11},
        "jump":{"from":12,"to":13,"last_success":{"occurrence":14,"ended":15,"duration":16},
        "latest":{"time":17,"state":"completed","attempts":18,"failures":19,"ended":20,"duration":21,
        "spans_downtime":false}},
        "gap":{"after":22,"until":23},"term":24,"runner":["a",25],
        "crashes":{"occurrence":26,"runs":27,"occurrences":28,"noticed":29},"pause":{"revision":30,"end":"open"},
        "runs":[{"number":31,"started":32,"node":"b","outcome":"failed","duration":33,"occurrence":34,"error":"why"}]}"#,
    r#"{"created":1,"schedule":"every 1h","since":2,"revision":3,"pause":{"revision":4,"end":{"resumed":5}},
        "latest":{"time":6,"state":"unfinished","attempts":0,"failures":0,"ended":0,"duration":0,"spans_downtime":false},
        "runs":[{"number":7,"started":8,"node":"a","outcome":"running","duration":0,"occurrence":null},
        {"number":9,"started":10,"node":"a","outcome":"lost","duration":0,"occurrence":null}]}"#,
    r#"{"created":1,"schedule":"every 1h","since":2,"revision":3,"pause":{"revision":4,"end":{"planned":5}},
        "latest":{"time":6,"state":"skipped","attempts":0,"failures":0,"ended":0,"duration":0,"spans_downtime":false},
        "runs":[{"number":7,"started":8,"node":"a","outcome":"interrupted","duration":0,"occurrence":null},
        {"number":9,"started":10,"node":"a","outcome":"completed","duration":0,"occurrence":null}]}"#,
];

pub(crate) fn add(catalog: &mut Catalog) {
    message!(catalog, JobCommand)
        .with_samples("message", &[JobCommand { job: "report".to_owned(), command: Json(Command::Run) }])
        .with_samples("result", &[Json(Reply::NotOwner)])
        .json::<Command>("command", &COMMANDS)
        .json::<Reply>("reply", &REPLIES);
    catalog.entry("record of a scheduled job").stored().json::<Record>("value", &RECORDS);
}
