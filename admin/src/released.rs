//! Tests that the messages which the admin routes exchange with peers stay compatible with the latest release.
//!
//! The test enters each message into a catalog, which is compared with the catalog stored for that release. The
//! constants are samples of the responses that are sent as JSON.

use actix_memberlist::{MessageType, PeerMessage};
use actix_memberlist_services::JobStatus;
use memberlist_catalog::{Catalog, message};

use crate::absent::AskForceLeave;
use crate::data::survey::{AskData, Status};
use crate::data::{ActorStatus, MapStatus, TopicStatus};
use crate::reports::{AskInstances, AskReport, AskReports, AskRoundTrip, AskStates, Report, Reports};

const REPORT: &str = r#"{"view":1,"keys":["89abcdef"],"label":"shop","time":2,"keeps_keys":true,
    "keeps_label":false,"version":"0.1.4","tls":"required","ages":{"keys":3,"label":4,"clock":5},"no_work":"drained",
    "findings":[{"about":"job_overdue","text":"what","culprits":["a"],"involves":["b"],"seconds":6,"advice":"how",
    "job":{"name":"report","has_failures":true}}],
    "hints":[{"about":"clock","text":"hint"}],"failed":[{"about":"dead","text":"failure"}],"expected_back":["c"],
    "reach":{"losses":{"d":{"share":0.5,"missed":7}},"tcp_only":true,
    "blocked":[{"to":"e","over":"TCP","seconds":8},{"to":"f","over":"UDP","seconds":9}]}}"#;

const REPORTS: &str = r#"{"a":{"Ok":{"time":1}},"b":{"Err":"NotServed"},"c":{"Err":"Silent"}}"#;

const ACTORS: &str =
    r#"{"name":"cart","keys":1,"hosts":{"a":2},"states_at_risk":3,"lost_states":4,"lost_slots":5}"#;

const MAPS: &str = r#"{"name":"flags","exposed":true,"entries":1,"bytes":2,"budget":3,"percent_full":4,
    "holders":["a"],"problems":["why"]}"#;

const TOPICS: &str =
    r#"{"name":"prices","kind":"price/1","subscribers":1,"per_second":2,"received":3,"missed":{"slow":4}}"#;

#[test]
fn admin_messages_are_compatible_with_the_latest_release() {
    let mut catalog = Catalog::default();
    message!(catalog, AskForceLeave);
    message!(catalog, AskInstances);
    message!(catalog, AskRoundTrip);
    message!(catalog, AskStates);

    // The results of these messages are JSON. The fixtures of the services have the fields of a `JobStatus`.
    message!(catalog, AskReport).json::<Report>("report", &[REPORT]);
    message!(catalog, AskReports).json::<Reports>("reports", &[REPORTS]);
    message!(catalog, AskData)
        .constant("subject of jobs", JobStatus::SUBJECT)
        .json::<ActorStatus>(ActorStatus::SUBJECT, &[ACTORS])
        .json::<MapStatus>(MapStatus::SUBJECT, &[MAPS])
        .json::<TopicStatus>(TopicStatus::SUBJECT, &[TOPICS]);

    catalog.assert_lists_all_kinds("admin/src");
    catalog.assert_compatible("admin");
}
