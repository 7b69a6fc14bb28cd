//! The cost of tracing when it is off.

use actix_memberlist::testing::memory::Tap;
use actix_memberlist::{IncomingTrace, handler_fn};
use memberlist_tests::{World, addr, paused, silent};

use super::*;

const TRACE_ID: [u8; 16] = *b"sixteen byte id.";
const FRAME_LEN: usize = 30;

/// A hook that does not allocate. It returns a fixed context, if it has one.
struct Fixed(Option<TraceContext>);

impl TraceHook for Fixed {
    fn inject(&self) -> Option<TraceContext> {
        self.0
    }

    fn extract(&self, _: &IncomingTrace<'_>) -> Span {
        Span::none()
    }
}

#[derive(Clone, Copy)]
enum Tracing {
    NoHook,
    OutsideOfTrace,
    InsideOfTrace,
}

/// Sends `count` requests with `len` bytes to a peer.
fn ask_repeatedly(tracing: Tracing, count: usize, len: usize, tap: Option<Tap>) {
    paused(async {
        let mut world = World::new(1, silent()).unrecorded();
        if let Some(tap) = tap {
            world.network.tap(tap);
        }

        for i in 0..2 {
            let builder = world.builder(i);
            let builder = match tracing {
                Tracing::NoHook => builder,
                Tracing::OutsideOfTrace => builder.trace_hook(Fixed(None)),
                Tracing::InsideOfTrace => builder.trace_hook(Fixed(TraceContext::new(TRACE_ID, [1; 8], 1))),
            };
            world.nodes.push(builder.serve(handler_fn(async |_: Probe| None)).start().await.unwrap());
        }
        world.join_first().await;
        tokio::time::sleep(SETTLE_TIME).await;

        let receiver = peer(&world.nodes[0], &world.nodes[1]);
        let request = Probe("x".repeat(len));
        for _ in 0..count {
            assert_eq!(receiver.ask(&request, TIMEOUT).await, Ok(None));
        }
    });
}

/// Returns the bytes that the sender writes to its connections for ten requests.
fn sent_bytes(tracing: Tracing, len: usize) -> Vec<u8> {
    let tap = Tap::default();
    ask_repeatedly(tracing, 10, len, Some(tap.clone()));
    tap.streams().iter().filter(|stream| stream.to == addr(1)).flat_map(|stream| stream.of(true)).collect()
}

fn count_contexts(bytes: &[u8]) -> usize {
    bytes.windows(TRACE_ID.len()).filter(|window| *window == TRACE_ID).count()
}

#[test]
fn only_traced_messages_have_extra_bytes() {
    let plain = sent_bytes(Tracing::NoHook, 0).len();
    assert_eq!(sent_bytes(Tracing::OutsideOfTrace, 0).len(), plain);
    assert_eq!(sent_bytes(Tracing::InsideOfTrace, 0).len(), plain + 10 * FRAME_LEN);
}

#[test]
fn each_traced_message_has_one_context_on_either_connection() {
    for len in [0, LARGE] {
        assert_eq!(count_contexts(&sent_bytes(Tracing::InsideOfTrace, len)), 10);
    }
}

#[test]
fn only_traced_messages_have_extra_allocations() {
    let per_request = |tracing| {
        let total =
            |count| allocation_counter::measure(|| ask_repeatedly(tracing, count, 0, None)).count_total;
        // The first run initializes caches. Subtracting the other two runs excludes node startup.
        let [_, short, long] = [1, 100, 1100].map(total);
        (long - short) as f64 / 1000.0
    };
    let plain = per_request(Tracing::NoHook);
    // The budget covers both nodes and the in-memory network. It detects an allocation that all three cases share.
    assert!(plain < 19.5, "{plain} allocations per request");
    assert!((per_request(Tracing::OutsideOfTrace) - plain).abs() < 0.1);
    assert!((per_request(Tracing::InsideOfTrace) - plain - 1.0).abs() < 0.1);
}
