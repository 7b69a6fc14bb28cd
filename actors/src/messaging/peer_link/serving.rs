//! Admits the link connections that peers have dialled.

use memberlist_protocol::internal::lock;
use memberlist_protocol::link::{Carrier, Hello, Limits, Welcome};
use memberlist_protocol::membership::{Member, MemberState};
use memberlist_protocol::wire::link::{ClockFrame, LENGTH, MAX_AROUND};
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::state::Refusal;
use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::timeout;

use super::answer_box::AnswerBox;
use super::inbound::{Inbound, InboundConnection};
use super::receiving::ReceivingEnd;
use crate::context::streams::limits::{StreamPermit, StreamUse};
use crate::context::streams::{FramedStream, StreamError};
use crate::messaging::peer_link::{LinkNode, large_messages, lending};
use crate::messaging::send_queues::types::ReceivedTypes;
use crate::metrics::{DropReason, up};
use crate::public_types::{LinkEvent, Sender};
use crate::runtime::{Core, now};
use crate::security::mismatch::refused;

/// Maximum size of a hello, the first message of the link handshake, in bytes.
const MAX_HELLO: usize = 1024;

/// How long this node waits for gossip to introduce an unknown peer that has connected. After this time, the
/// connection is rejected.
const UNKNOWN_PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard that counts a connection as open until it is dropped.
struct OpenConnectionGuard(Arc<Inbound>, Arc<Core>);

impl OpenConnectionGuard {
    fn new(inbound: Arc<Inbound>, node: Arc<Core>) -> Self {
        let mut state = inbound.lock();
        (state.open, state.closed) = (state.open + 1, None);
        drop(state);
        up(&node.counters.links_open);
        Self(inbound, node)
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.1.counters.links_open.fetch_sub(1, Relaxed);
        let mut state = self.0.lock();
        state.open -= 1;
        if state.open == 0 {
            state.closed = Some(now());
        }
    }
}

/// Serves a connection that a peer has dialled.
pub(crate) async fn serve(
    node: &LinkNode,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let hello = codec::decode_hello(&stream.frame(MAX_HELLO).await?)?;
    stream.await_member_faults(from, &hello.from).await?;
    let mut admitted = admit(node, stream.key().is_some(), &hello, from).await;
    if admitted.is_ok() && !permit.promote(StreamUse::Linked) {
        *lock(&node.capacity.last_refused) = Some(now());
        admitted = Err(Refusal::Crowded);
    }
    let answer = admitted.as_ref().map(|(_, _, welcome)| welcome.clone()).map_err(Clone::clone);
    stream.write(&[&codec::encode_welcome(&answer)]).await?;
    let (opened, place, _) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => {
            if refusal == Refusal::Stranger && is_on_probation(&node.core, &hello) {
                // The member is reported as flapping, and nothing is wrong with its settings.
                node.core.counters.drop(DropReason::refused(&refusal));
            } else {
                refused(&node.core, &refusal, &hello.from, from, None);
            }
            node.core.link_event(&LinkEvent::Refused { peer: hello.from, remote: from, why: refusal });
            return Ok(());
        }
    };
    if place.reads_clock {
        let mut clock = Vec::new();
        ClockFrame::Now(node.core.clock.read()).begin(0, &mut clock);
        stream.write(&[&clock[LENGTH..]]).await?;
    }
    let (inbound, id) = (&opened.0, place.at);
    let served = async {
        match id.carrier {
            Carrier::Main => {
                let max = Limits::of(&node.core.config).over(Carrier::Main).max(MAX_SCHEMA) + MAX_AROUND;
                let end = ReceivingEnd::new(node, inbound.clone(), place);
                lending::run(node, stream, end, (max, max), |end| end.register_pending(&node.local_messaging))
                    .await
            }
            Carrier::Bulk => large_messages::serve(node, permit, stream, inbound, &place).await,
        }
    };
    tokio::select! {
        biased;
        // Release a replaced connection's permit immediately. Otherwise a peer that keeps redialling could
        // hold all permits.
        () = inbound.replaced(id) => Err(StreamError::Unserved),
        served = served => served,
    }
}

fn is_on_probation(core: &Core, hello: &Hello) -> bool {
    let (view, name) = (core.view.borrow(), hello.from.name());
    view.is_on_probation(name) && view.get(name).is_some_and(|member| member.id == hello.from)
}

/// Decides whether to accept an incoming link connection. If it is accepted, returns the connection's state
/// and the handshake reply.
async fn admit(
    node: &LinkNode,
    sealed: bool,
    hello: &Hello,
    from: SocketAddr,
) -> Result<(OpenConnectionGuard, InboundConnection, Welcome), Refusal> {
    if node.core.view.borrow().local().id != hello.to {
        return Err(Refusal::NotMe);
    }
    // A node never dials itself.
    if hello.from == hello.to {
        return Err(Refusal::Stranger);
    }
    let state = |node: &LinkNode| {
        let view = node.core.view.borrow();
        view.get(hello.from.name()).filter(|member| member.id == hello.from).cloned()
    };
    let there = |found: &Option<Arc<Member>>| found.as_ref().is_some_and(|member| member.state.is_present());
    let mut found = state(node);
    if found.as_ref().is_some_and(|member| member.state == MemberState::Left) {
        return Err(Refusal::Removed);
    }
    if !there(&found) {
        // An update about the peer may still be in flight.
        let mut views = node.core.view.follow();
        let known = async { while !there(&state(node)) && views.changed().await.is_ok() {} };
        let _ = timeout(UNKNOWN_PEER_TIMEOUT, known).await;
        found = state(node);
    }
    let member = found.filter(|member| member.state.is_present()).ok_or(Refusal::Stranger)?;
    let proven = sealed || node.local_messaging.senders.proves(&node.shared, &member, from.ip()).await;
    let inbound = node.inbounds.of(&node.core, hello.from.clone(), proven).ok_or(Refusal::Crowded)?;
    let mut state = inbound.lock();
    let before = state.incoming.link();
    let lanes = state.incoming.begin(hello).map_err(|_| Refusal::Overtaken)?;
    inbound.connection_replaced.notify_waiters();
    let welcome = Welcome { lanes, limits: Limits::of(&node.core.config) };
    if before != hello.link {
        state.answers = AnswerBox::new(&node.core, &hello.from);
    }
    if hello.carrier == Carrier::Main {
        state.answers.begin(hello).map_err(|_| Refusal::Overtaken)?;
        state.paused.begin();
    }
    drop(state);
    let can_pause = node.core.config.wire.has_version_2(member.versions);
    let reads_clock = node.core.exchanges_clocks(&member);
    let from = if proven { Sender::Member(hello.from.clone()) } else { Sender::Address(from) };
    // Count the connection as open before the welcome is written, so that the link's state cannot be evicted.
    Ok((
        OpenConnectionGuard::new(inbound, node.core.clone()),
        InboundConnection {
            at: hello.place(),
            from,
            can_pause,
            reads_clock,
            types: ReceivedTypes::default(),
            trace: Cell::new(None),
            _unverified: (!proven).then(|| node.core.rewritten.unverified_connection()),
        },
        welcome,
    ))
}
