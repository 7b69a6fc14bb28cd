//! Admits and serves the link connections that peers have dialled.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::link::{Carrier, Hello, Limits, Welcome};
use memberlist_protocol::membership::{Member, MemberState};
use memberlist_protocol::wire::link::{self as frames, Frame, LENGTH, MAX_AROUND};
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::state::Refusal;
use tokio::time::timeout;

use super::buffers::FrameLimits;
use super::inbound::{Inbound, InboundConnection, InboundKey};
use super::receiving::ReceivingEnd;
use super::response_box::ResponseBox;
use crate::context::streams::limits::{StreamPermit, StreamUse};
use crate::context::streams::{FramedStream, StreamError};
use crate::messaging::peer_link::{LinkContext, large_messages, migration};
use crate::messaging::send_queues::types::ReceivedTypes;
use crate::metrics::{DropReason, increment};
use crate::public_types::{LinkEvent, Sender};
use crate::runtime::{Core, now};
use crate::security::mismatch::refused;

/// Maximum size of a hello, the first message of the link handshake, in bytes.
const MAX_HELLO: usize = 1024;

/// How long this node waits for gossip to introduce an unknown peer that has connected. After this time, the
/// connection is rejected.
const UNKNOWN_PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard that counts a connection as open until it is dropped.
struct OpenConnectionGuard {
    inbound: Arc<Inbound>,
    core: Arc<Core>,
}

impl OpenConnectionGuard {
    fn new(inbound: Arc<Inbound>, core: Arc<Core>) -> Self {
        let mut state = inbound.lock();
        state.open_connections += 1;
        state.closed_at = None;
        drop(state);

        increment(&core.counters.links_open);
        Self { inbound, core }
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.core.counters.links_open.fetch_sub(1, Relaxed);

        let mut state = self.inbound.lock();
        state.open_connections -= 1;
        if state.open_connections == 0 {
            state.closed_at = Some(now());
        }
    }
}

/// A connection that this node has accepted.
struct Admitted {
    guard: OpenConnectionGuard,
    connection: InboundConnection,
    welcome: Welcome,
}

/// Serves a connection that a peer has dialled.
pub(crate) async fn serve(
    node: &LinkContext,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    remote: SocketAddr,
) -> Result<(), StreamError> {
    let hello = codec::decode_hello(&stream.read_frame(MAX_HELLO).await?)?;
    // This waits only if a test has injected a network fault.
    stream.await_member_faults(remote, &hello.from).await?;

    let is_encrypted = stream.key().is_some();
    let mut admission = admit(node, &hello, remote, is_encrypted).await;
    // An admitted stream counts towards the limit on links, and is refused after all if that limit is reached.
    if admission.is_ok() && !permit.promote(StreamUse::Linked) {
        *lock(&node.capacity.last_refused) = Some(now());
        admission = Err(Refusal::Crowded);
    }

    // The peer gets a response in either case. A refusal then ends the connection.
    let response = match &admission {
        Ok(admitted) => Ok(admitted.welcome.clone()),
        Err(refusal) => Err(refusal.clone()),
    };
    stream.write(&[&codec::encode_welcome(&response)]).await?;
    let Admitted { guard, connection, .. } = match admission {
        Ok(admitted) => admitted,
        Err(refusal) => {
            report_refusal(&node.core, &hello, remote, refusal);
            return Ok(());
        }
    };
    write_clock(&node.core, stream).await?;

    let inbound = &guard.inbound;
    let connection_id = connection.id;
    let transfer = async {
        match connection_id.carrier {
            Carrier::Main => {
                let end = ReceivingEnd::new(node, inbound.clone(), connection);
                let on_node = |end: &mut ReceivingEnd| end.register_pending(&node.local_messaging);
                migration::run(node, stream, end, frame_limits(&node.core), on_node).await
            }
            Carrier::Bulk => large_messages::serve(node, permit, stream, inbound, &connection).await,
        }
    };
    tokio::select! {
        biased;
        // Release a replaced connection's permit immediately. Otherwise a peer that keeps redialling could
        // hold all permits.
        () = inbound.replaced(connection_id) => Err(StreamError::Unserved),
        result = transfer => result,
    }
}

/// Decides whether to accept an incoming link connection. An accepted connection replaces the peer's previous one.
async fn admit(
    node: &LinkContext,
    hello: &Hello,
    remote: SocketAddr,
    is_encrypted: bool,
) -> Result<Admitted, Refusal> {
    if node.core.view.borrow().local().id != hello.to {
        return Err(Refusal::NotMe);
    }
    // A node never dials itself.
    if hello.from == hello.to {
        return Err(Refusal::Stranger);
    }

    let member = await_present_sender(&node.core, hello).await?;
    let is_authenticated =
        is_encrypted || node.local_messaging.senders.verify(&node.shared, &member, remote.ip()).await;

    let key = InboundKey { peer: hello.from.clone(), is_authenticated };
    let inbound = node.inbounds.get_or_create(&node.core, key).ok_or(Refusal::Crowded)?;
    let welcome = begin_connection(&node.core, &inbound, hello)?;

    // Count the connection as open before the welcome is written, so that the link's state cannot be evicted.
    let guard = OpenConnectionGuard::new(inbound, node.core.clone());
    let connection = InboundConnection {
        id: hello.place(),
        from: if is_authenticated { Sender::Member(hello.from.clone()) } else { Sender::Address(remote) },
        types: ReceivedTypes::default(),
        trace: Cell::new(None),
        _unverified: (!is_authenticated).then(|| node.core.rewritten.unverified_connection()),
    };
    Ok(Admitted { guard, connection, welcome })
}

/// Returns the member that has sent `hello`. If that member is unknown or dead, waits briefly, because an update about
/// it may still be in flight.
async fn await_present_sender(core: &Core, hello: &Hello) -> Result<Arc<Member>, Refusal> {
    match find_sender(core, hello) {
        Some(member) if member.state == MemberState::Left => return Err(Refusal::Removed),
        Some(member) if member.state.is_present() => return Ok(member),
        _ => {}
    }

    let find_present = || find_sender(core, hello).filter(|member| member.state.is_present());
    let mut views = core.view.follow();
    let becomes_present = async {
        while find_present().is_none() {
            if views.changed().await.is_err() {
                break;
            }
        }
    };
    let _ = timeout(UNKNOWN_PEER_TIMEOUT, becomes_present).await;
    find_present().ok_or(Refusal::Stranger)
}

fn find_sender(core: &Core, hello: &Hello) -> Option<Arc<Member>> {
    let view = core.view.borrow();
    view.get(hello.from.name()).filter(|member| member.id == hello.from).cloned()
}

/// Makes the connection that `hello` opens the link's current main or bulk connection, and returns the response to
/// `hello`. If the peer has started a new link, the responses that are queued for its old link are dropped.
fn begin_connection(core: &Arc<Core>, inbound: &Inbound, hello: &Hello) -> Result<Welcome, Refusal> {
    let mut state = inbound.lock();
    let is_new_link = state.receiver.link() != hello.link;
    let lanes = state.receiver.begin(hello).map_err(|_| Refusal::Overtaken)?;
    inbound.connection_replaced.notify_waiters();

    if is_new_link {
        state.responses = ResponseBox::new(core, &hello.from);
    }
    if hello.carrier == Carrier::Main {
        state.responses.begin_connection(hello).map_err(|_| Refusal::Overtaken)?;
        state.paused_kinds.mark_unsent();
    }
    Ok(Welcome { lanes, limits: Limits::of(&core.config) })
}

fn report_refusal(core: &Core, hello: &Hello, remote: SocketAddr, refusal: Refusal) {
    if refusal == Refusal::Stranger && is_on_probation(core, hello) {
        // Only count the refusal, because the member is reported as flapping, and nothing is wrong with its settings.
        core.counters.count_drop(DropReason::refused(&refusal));
    } else {
        refused(core, &refusal, &hello.from, remote, None);
    }
    core.link_event(&LinkEvent::Refused { peer: hello.from.clone(), remote, why: refusal });
}

fn is_on_probation(core: &Core, hello: &Hello) -> bool {
    let view = core.view.borrow();
    let name = hello.from.name();
    view.is_on_probation(name) && view.get(name).is_some_and(|member| member.id == hello.from)
}

/// Sends a reading of this node's clock, with which the peer can express the deadlines of its requests.
async fn write_clock(core: &Core, stream: &mut FramedStream<'_>) -> Result<(), StreamError> {
    let mut frame = Vec::new();
    frames::begin(&Frame::Clock(core.clock.read()), 0, &mut frame);
    // The stream adds its own length prefix.
    stream.write(&[&frame[LENGTH..]]).await
}

/// Returns the limits for the frames that the receiving end of a main connection reads.
fn frame_limits(core: &Core) -> FrameLimits {
    let max_payload = Limits::of(&core.config).over(Carrier::Main).max(MAX_SCHEMA);
    let max_len = max_payload + MAX_AROUND;
    FrameLimits { usual_len: max_len, max_len }
}
