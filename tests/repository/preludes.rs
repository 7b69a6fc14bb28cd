//! Checks that the preludes have the names that the guide and the examples use.

use std::fs::read_to_string;

use memberlist_tests::sources::{root, rust_files};

/// The documentation of the node's prelude gives the reason for each of these.
const LEFT_OUT: [&str; 14] = [
    "Address",
    "Condition",
    "Exposed",
    "Key",
    "Phase",
    "Receiver",
    "Remote",
    "Request",
    "Ring",
    "Select",
    "SendError",
    "Sender",
    "Subscription",
    "channel",
];

/// The items of the module `node_actor` that its example imports. Their names are too common for a prelude.
const NODE_ACTOR: [&str; 5] = ["BroadcastMessage", "Node", "SendTo", "Serve", "Subscribe"];

/// The items that the guide imports from the module `supervisor`. actix's prelude has a `Supervisor` too.
const SUPERVISOR: [&str; 3] = ["Child", "RestartPolicy", "Supervisor"];

/// The guide names this message with its path, because few applications handle it.
const NAMED_WITH_PATH: [&str; 1] = ["BeforeLeave"];

/// The names that the prelude of the services leaves out. Its documentation gives the reason.
const LEFT_OUT_OF_SERVICES: [&str; 1] = ["Entry"];

fn is_in_path(c: char) -> bool {
    c.is_alphanumeric() || "_:".contains(c)
}

/// Returns the item of each path that starts with `prefix`, without its modules and methods.
fn items<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut items = Vec::new();
    for rest in text.split(prefix).skip(1) {
        let is_list = rest.trim_start_matches(is_in_path).starts_with('{');
        let end = if is_list { rest.find(';') } else { rest.find(|c| !is_in_path(c)) };

        for path in rest[..end.unwrap_or(rest.len())].split(|c| !is_in_path(c)) {
            let type_name = path.split("::").find(|name| name.starts_with(char::is_uppercase));
            items.extend(type_name.or(path.rsplit("::").next()));
        }
    }
    items.retain(|item| !["", "prelude"].contains(item));
    items
}

#[test]
fn preludes_have_the_names_of_the_guide_and_the_examples() {
    let sample = "use a::m::{B,\n c}; use a::prelude::*; a::m::D::new(); use a::e;";
    assert_eq!(items(sample, "a::"), ["B", "c", "D", "e"]);

    let mut files = rust_files(&root().join("examples"));
    files.extend(super::text::files(&root().join("docs/guide")));
    for (folder, prefix) in [("actors", "actix_memberlist::"), ("services", "actix_memberlist_services::")] {
        let prelude = read_to_string(root().join(folder).join("src/prelude.rs")).unwrap();
        let exported = items(&prelude, "pub use crate::");
        assert_eq!(LEFT_OUT.iter().find(|name| exported.contains(name)), None);

        for file in &files {
            for item in items(&read_to_string(file).unwrap(), prefix) {
                let lists = [
                    &exported[..],
                    &LEFT_OUT,
                    &NODE_ACTOR,
                    &SUPERVISOR,
                    &NAMED_WITH_PATH,
                    &LEFT_OUT_OF_SERVICES,
                ];
                let is_known = lists.iter().any(|list| list.contains(&item));
                assert!(is_known, "{} needs {item}, which {prefix}prelude lacks", file.display());
            }
        }
    }
}
