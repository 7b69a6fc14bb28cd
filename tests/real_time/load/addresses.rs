//! Short-lived addresses leave nothing behind.

#![cfg(target_os = "linux")]

use actix::Recipient;
use actix_memberlist::{Address, AskError, Cause, Cluster, NotSent, PeerMessage, handler_fn};
use futures_util::FutureExt;
use futures_util::future::join_all;
use memberlist_tests::campaign::by_tier;
use memberlist_tests::loopback::{WAIT_LIMIT, local, started, wait_until};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::resident;

const BATCH: usize = 500;

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "line/1")]
struct Line(u64);

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "line/1")]
struct SignedLine(i64);

/// Exposes a handler, and uses every part of its address that allocates something.
async fn use_address(owner: &Cluster, caller: &Cluster, handler: Recipient<Line>) {
    let exposed = owner.expose(handler).unwrap();
    let remote = caller.resolve(&exposed.address());
    assert_eq!(remote.ended().now_or_never(), None);
    remote.recipient().unwrap().send(Line(1)).await.unwrap();
    assert_eq!(remote.ask(&Line(2), WAIT_LIMIT).await, Ok(()));
}

#[test]
fn short_lived_addresses_leave_no_memory_task_or_unchecked_type() {
    actix::System::new().block_on(async {
        let owner = started(local("owner")).await;
        let caller = started(local("caller")).await;
        caller.join(&[&owner.view().local().addr.to_string()]).await.unwrap();

        // Half of the addresses belong to one long-lived handler.
        let new_handler = || handler_fn(async |_: Line| ());
        let lasting = new_handler();
        let _serving = owner.serve(lasting.clone()).unwrap();
        let runtime = Handle::current().metrics();
        let tasks = runtime.num_alive_tasks();
        let use_addresses = async |count| {
            for _ in 0..count / BATCH {
                let handlers = (0..BATCH / 2).flat_map(|_| [lasting.clone(), new_handler()]);
                join_all(handlers.map(|handler| use_address(&owner, &caller, handler))).await;
            }
        };

        use_addresses(100_000).await;
        let before = resident().unwrap();
        use_addresses(by_tier(100_000, 100_000, 900_000)).await;
        let growth = resident().unwrap().saturating_sub(before);
        eprintln!("the process grew by {growth} bytes");

        // A leak of 8 bytes per address exceeds this limit in the nightly tier, and 72 bytes in the other tiers.
        assert!(growth < 900_000 * size_of::<u64>());
        // The pump of the lasting handler and the connections may have moved to this thread.
        wait_until("the handlers end", || runtime.num_alive_tasks() < tasks + 10).await;

        let exposed = owner.expose(lasting).unwrap();
        let address = Address::deserialize(serde_json::json!(exposed.address())).unwrap();
        let refused = caller.resolve(&address).ask(&SignedLine(1), WAIT_LIMIT).await;
        assert_eq!(refused, Err(AskError::NotSent(NotSent::Never(Cause::Undecodable))));
    });
}
