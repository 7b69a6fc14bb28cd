//! Checks that the root of the node's crate lists only the items that most applications need.

use std::collections::BTreeSet;

const ROOT: &str = include_str!("../../actors/src/lib.rs");

/// `PeerMessage` is both a trait and a macro, which makes 57 items. Any new item belongs in a module.
const ITEMS: &str = "\
Cluster WeakCluster ClusterBuilder Config Wire BindAddr Seed Key DEFAULT_PORT cluster_test
GracefulShutdown HttpListener BeforeLeave LeaveReport Readiness ReadinessCheck Until
View Member MemberState Phase Ring NodeId MemberEvent NodeEvent Replay Subscription
PeerMessage Peer Sent Request Select BroadcastSent Address Exposed Remote handler_fn concurrent_handler_fn channel
SharedMap SharedSet SharedCell SharedCounter MapOptions Json
StartError EnvError ConfigError AddressError ShutdownError SendError AskError NotSent Cause ShareError Stopped";

/// The documented examples import these items from the root, although their pages are in modules.
const ITEMS_OF_EXAMPLES: &str = "\
DnsResolver Tls KeyError Keyring Broadcast Export Merge Sender SharedState SystemResolver MessageType Receiver from_bytes
to_bytes MapEvent SharedValue IncomingTrace SpanRelation TraceContext TraceHook TracedAddr";

const REEXPORTED_MODULES: [&str; 4] = ["config", "discover", "store", "tls"];

#[test]
fn root_lists_only_the_usual_items() {
    let mut listed = BTreeSet::new();
    for rest in ROOT.split("\npub use ").skip(1) {
        let (path, _) = rest.split_once(';').unwrap();
        let words = path.split(['{', '}', ',', ' ', '\n']);
        listed.extend(words.filter_map(|word| word.rsplit("::").next()).filter(|name| !name.is_empty()));
    }
    assert_eq!(
        listed,
        ITEMS
            .split_whitespace()
            .chain(ITEMS_OF_EXAMPLES.split_whitespace())
            .chain(REEXPORTED_MODULES)
            .collect()
    );
}
