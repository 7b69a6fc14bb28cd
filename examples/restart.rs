//! A node's Transport actor panics, the supervisor restarts it, and the peers notice nothing:
//! `cargo run --example restart --features testing`.
//!
//! The feature is needed only to inject the panic. The example fails if a peer reports any membership event.

use std::error::Error;
use std::time::Duration;

use actix_memberlist::prelude::*;
use actix_memberlist::{Phase, channel};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(json)]
struct Greet(String);

#[actix::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Omit the backtrace, because printing it would block the node's thread.
    std::panic::set_hook(Box::new(|panic| eprintln!("{panic}")));

    let builder = |name| Cluster::builder(name).bind_addr("127.0.0.1:0");
    // `Strikes` holds the fail points through which `inject_panic` makes an actor panic.
    let strikes = Strikes::default();
    let greeter = handler_fn(async |Greet(name)| format!("hello, {name}"));
    let ann = builder("ann").strikes(strikes.clone()).start().await?;
    ann.serve::<Greet>(greeter)?.detach();
    let member = ann.view().local().clone();

    let bob = builder("bob").seeds(member.addr).start().await?;
    let carol = builder("carol").seeds(member.addr).start().await?;
    let peers = [bob, carol];

    // A change of a member's phase is an event too, so follow the events only once all members serve.
    let all_serve = |view: &View| view.alive().filter(|member| member.phase() == Phase::Serving).count() == 3;
    let mut event_streams = Vec::new();
    for peer in &peers {
        assert!(peer.ready(all_serve, TIMEOUT).await?.is_met(), "the cluster has not formed");
        let (subscriber, mut events) = channel();
        peer.subscribe(subscriber, Replay::Snapshot)?.detach();
        let _snapshot = events.recv().await;
        event_streams.push(events);
    }

    timeout(TIMEOUT, inject_panic(&ann, &strikes)).await??;

    for (peer, events) in peers.iter().zip(&mut event_streams) {
        // Without a running Transport, the node would answer neither probes nor requests.
        timeout(TIMEOUT, wait_for_probe(peer, &member.id)).await??;
        let name = peer.view().local().name().to_owned();
        let to_ann = peer.peer(&member.id).ok_or("ann is no longer a member")?;
        let response = to_ann.ask(&Greet(name.clone()), TIMEOUT).await?;

        // Any event since the snapshot would be waiting in the channel by now.
        let event = events.recv().now_or_never().map(|received| received.map(|(event, _)| event));
        assert!(event.is_none(), "{name} noticed {event:?}");
        println!("{name} noticed nothing, and ann responds: {response}");
    }

    for node in peers.iter().chain([&ann]) {
        node.leave(TIMEOUT).await?;
        node.shutdown().await;
    }
    Ok(())
}

/// Makes the node's Transport panic, and waits until the supervisor has restarted it.
async fn inject_panic(node: &Cluster, strikes: &Strikes) -> Result<(), Box<dyn Error>> {
    let (recipient, mut events) = channel();
    let _subscription = node.subscribe_node(recipient)?;
    // The Transport panics when it next reaches its fail point `outbox`, before it sends queued datagrams.
    strikes.arm(("Transport", "outbox"));

    while let Some((event, _)) = events.recv().await {
        if let NodeEvent::Restarted { actor, .. } = event {
            println!("the supervisor restarted {actor}");
            return Ok(());
        }
    }
    Err("the node has stopped instead of restarting its actor".into())
}

/// Waits until `target` has answered a probe of the node's failure detector.
async fn wait_for_probe(node: &Cluster, target: &NodeId) -> Result<(), Box<dyn Error>> {
    let (recipient, mut probes) = channel();
    let _subscription = node.subscribe_pings(recipient)?;

    while let Some((probe, _)) = probes.recv().await {
        if probe.member.id == *target {
            return Ok(());
        }
    }
    Err("the node has stopped".into())
}
