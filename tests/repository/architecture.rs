//! Checks that the imports between modules follow ARCHITECTURE.md.

use std::collections::BTreeSet;
use std::fs::{read_dir, read_to_string};

use memberlist_tests::sources::root;

use crate::imports::{self, Import};

/// The order of the modules in one directory.
struct Layers {
    root_file: &'static str,
    /// The path of the directory within its crate.
    parent: &'static [&'static str],
    /// The rows from the top down, separated by line breaks. Each module imports only from the rows below its own.
    rows: &'static str,
}

const NODE: Layers = Layers {
    root_file: "actors/src/lib.rs",
    parent: &[],
    rows: "\
testing
assembly
cluster
membership  maps
messaging  joining
context
network
security
runtime
public_types
metrics  supervisor
test_hooks",
};

const MEMBERSHIP: Layers = Layers {
    parent: &["membership"],
    rows: "\
transport  node_state  failure_detector  broadcast_queue  delegates
context",
    ..NODE
};

const MESSAGING: Layers = Layers {
    parent: &["messaging"],
    rows: "\
recipients
address
peer  peer_link  uploads
dispatch  own_broadcasts
local  requests
context
forwarder  function  traced_addr  address_tables
channel
handlers
send_queues
broadcasts  outcome  responses  senders  subscription  traced_response  transfers
affinity  detached  message_bytes  type_mismatches",
    ..NODE
};

const HANDLERS: Layers = Layers {
    parent: &["messaging", "handlers"],
    rows: "\
registration
local
table  uploads  pumps  remote_types
route  pump
incoming  feed
results  window
queue
places  target  load  wakeups  blocked
calls  context  label  request_policy
backpressure  deadline  gate  overload  owner  progress  ticker  woken",
    ..NODE
};

const MAPS: Layers = Layers {
    parent: &["maps"],
    rows: "\
replicator
search  flushing
pulling  saving
pushing
map_core
handles  holders  context
local_maps
local_map  wire  job
history",
    ..NODE
};

const SERVICES: Layers = Layers {
    root_file: "services/src/lib.rs",
    parent: &[],
    rows: "\
start
scheduler  rate_limit
keyed  topic
placement  singleton  lease_store  session
services  eligibility
registry",
};

/// The files that list modules or export items from any layer, and the unit tests.
const UNORDERED: [&str; 6] = ["lib", "mod", "internal", "prelude", "released", "tests"];

impl Layers {
    fn row(&self, module: &str) -> Option<usize> {
        self.rows.lines().position(|row| row.split_whitespace().any(|name| name == module))
    }

    /// Returns the row and the name of the module of this directory that contains `path`.
    fn place<'a>(&self, path: &'a [String]) -> Option<(usize, &'a str)> {
        let (parent, rest) = path.split_at_checked(self.parent.len())?;
        if parent != self.parent {
            return None;
        }

        let module = rest.first()?;
        Some((self.row(module)?, module))
    }

    /// Returns the imports from a higher row, and from other modules of the same row. An import that hides its row,
    /// such as one from the prelude or from the directory's `mod.rs`, is wrong too.
    fn wrong_imports(&self) -> Vec<String> {
        let is_wrong = |import: &Import| match (self.place(&import.from), self.place(&import.to)) {
            (Some((own_row, own)), Some((row, imported))) => own != imported && row <= own_row,
            (Some(_), None) => import.to.get(..self.parent.len()).is_some_and(|parent| parent == self.parent),
            (None, _) => false,
        };
        imports::of_crate(self.root_file).into_iter().filter(is_wrong).map(describe).collect()
    }

    fn modules_on_disk(&self) -> BTreeSet<String> {
        let directory = root().join(self.root_file).with_file_name(self.parent.join("/"));
        let mut modules = BTreeSet::new();
        for entry in read_dir(directory).expect("a directory") {
            let name = entry.expect("an entry").file_name().to_string_lossy().into_owned();
            let name = name.trim_end_matches(".rs");
            if !UNORDERED.contains(&name) {
                modules.insert(name.to_owned());
            }
        }
        modules
    }
}

fn describe(import: Import) -> String {
    let file = import.file.display().to_string().replace('\\', "/");
    format!("{file} imports {}", import.to.join("::"))
}

#[track_caller]
fn assert_none(wrong: &[String]) {
    assert!(wrong.is_empty(), "see the layers in ARCHITECTURE.md:\n{}", wrong.join("\n"));
}

#[test]
fn directories_of_the_node_import_only_from_lower_layers() {
    // `ToDelegates::Serve` carries a handler to the node's thread.
    let exception =
        "actors/src/context/actor_messages/delegates.rs imports messaging::handlers::HandlerRegistration";
    assert_eq!(NODE.wrong_imports(), [exception], "see the layers in ARCHITECTURE.md");
}

#[test]
fn actors_of_membership_do_not_import_each_other() {
    assert_none(&MEMBERSHIP.wrong_imports());
}

#[test]
fn modules_of_messaging_import_only_from_lower_layers() {
    assert_none(&MESSAGING.wrong_imports());
}

#[test]
fn handlers_import_only_in_the_direction_of_a_message() {
    assert_none(&HANDLERS.wrong_imports());
}

#[test]
fn parts_of_the_maps_import_only_from_lower_layers() {
    assert_none(&MAPS.wrong_imports());
}

#[test]
fn directories_of_the_services_import_only_from_lower_layers() {
    assert_none(&SERVICES.wrong_imports());
}

#[test]
fn services_name_the_layer_of_each_import() {
    let hides_layer = |import: &Import| import.is_re_export && SERVICES.place(&import.from).is_some();
    let imports = imports::of_crate(SERVICES.root_file);
    assert_none(&imports.into_iter().filter(hides_layer).map(describe).collect::<Vec<_>>());
}

#[test]
fn layers_list_each_module_and_stand_in_the_architecture_document() {
    let text = read_to_string(root().join("ARCHITECTURE.md")).expect("the architecture");
    for layers in [NODE, MEMBERSHIP, MESSAGING, HANDLERS, MAPS, SERVICES] {
        let listed: BTreeSet<String> = layers.rows.split_whitespace().map(String::from).collect();
        assert_eq!(listed, layers.modules_on_disk(), "add a new module to this test and to ARCHITECTURE.md");
        assert!(text.contains(layers.rows), "ARCHITECTURE.md does not contain:\n{}", layers.rows);
    }
}

/// Returns the pairs of top-level modules that import each other.
fn mutual_imports(root_file: &str) -> Vec<String> {
    let mut edges = BTreeSet::new();
    for import in imports::of_crate(root_file) {
        if let (Some(from), Some(to)) = (import.from.first(), import.to.first()) {
            edges.insert((from.clone(), to.clone()));
        }
    }

    let is_mutual = |(from, to): &&(String, String)| from < to && edges.contains(&(to.clone(), from.clone()));
    edges.iter().filter(is_mutual).map(|(from, to)| format!("{from} and {to}")).collect()
}

const NO_NEW_PAIRS: &str =
    "do not add modules that import each other, and remove a resolved pair from this list";

#[test]
fn protocol_crate_has_no_new_mutual_imports() {
    let known = [
        "config and keyring",
        "config and membership",
        "config and wire",
        "gossip and wire",
        "link and wire",
        "membership and wire",
    ];
    assert_eq!(mutual_imports("src/lib.rs"), known, "{NO_NEW_PAIRS}");
}

#[test]
fn admin_crate_has_no_new_mutual_imports() {
    let known = ["absent and reports", "doctor and reports", "doctor and state"];
    assert_eq!(mutual_imports("admin/src/lib.rs"), known, "{NO_NEW_PAIRS}");
}

#[test]
fn cli_has_no_new_mutual_imports() {
    let known: [&str; 0] = [];
    assert_eq!(mutual_imports("admin/src/bin/memberlist/main.rs"), known, "{NO_NEW_PAIRS}");
}

#[test]
fn raft_crate_has_no_new_mutual_imports() {
    let known = ["messages and status", "raft and voter"];
    assert_eq!(mutual_imports("raft/src/lib.rs"), known, "{NO_NEW_PAIRS}");
}
