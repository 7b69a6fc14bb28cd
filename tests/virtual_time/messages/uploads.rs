//! Uploads that wait, that are many, that are refused, or that meet a leave.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{AskError, Cause, Cluster, Config, NotSent, SendError, channel, handler_fn};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, secs};
use tokio::time::{sleep, timeout};

use super::work::{FOREVER, Item, Work, after, with_workers};

/// More than a connection buffers.
const BODY_BYTES: usize = 300_000;

/// Serves uploads on `node`, and responds to each upload with its body.
fn serve_echo(node: &Cluster) {
    let echo = handler_fn(async |upload: Upload<Work>| {
        sleep(upload.head.duration).await;
        upload.body.try_collect::<Vec<_>>().await.unwrap_or_default().concat().into()
    });
    node.serve_upload(echo).unwrap().detach();
}

/// Runs a test in which node 0 takes one upload at a time, and returns its body.
fn with_echo(test: impl AsyncFnOnce(&World, Log)) {
    with_workers(async |world, log| {
        serve_echo(&world.nodes[0]);
        test(world, log).await;
    });
}

fn body(quiet_for: Duration) -> impl Stream<Item = io::Result<Bytes>> {
    stream::once(after(quiet_for, async { Ok(vec![1; BODY_BYTES].into()) }))
}

async fn upload(world: &World, from: usize, work: Duration, quiet_for: Duration) -> Result<usize, AskError> {
    Ok(world.peer(from, 0).upload(&Work::taking(work), body(quiet_for)).await?.len())
}

#[test]
fn upload_waits_for_its_turn_at_the_handler() {
    with_echo(async |world, _| {
        let results = join_all((0..10).map(|_| upload(world, 1, secs(20), Duration::ZERO))).await;
        assert_eq!(results, vec![Ok(BODY_BYTES); 10]);
    });
}

#[test]
fn upload_waits_for_a_quiet_source_but_not_for_a_lost_host() {
    with_echo(async |world, _| {
        assert_eq!(upload(world, 1, Duration::ZERO, secs(200)).await, Ok(BODY_BYTES));

        let next = after(secs(1), async {
            world.network.partition(&[addr(1)], &[addr(0), addr(2)]);
            timeout(secs(40), upload(world, 2, Duration::ZERO, Duration::ZERO)).await
        });
        let (lost, next) = tokio::join!(upload(world, 1, Duration::ZERO, FOREVER), next);
        assert!(lost.is_err());
        assert_eq!(next, Ok(Ok(BODY_BYTES)));
    });
}

#[test]
fn running_upload_counts_as_an_open_stream() {
    with_echo(async |world, _| {
        let open_streams = async { [0, 1].map(|node| world.nodes[node].metrics().streams_open) };
        let (result, open_streams) =
            tokio::join!(upload(world, 1, Duration::ZERO, secs(5)), after(secs(3), open_streams));
        assert_eq!(result, Ok(BODY_BYTES));
        assert_eq!(open_streams, [1, 1]);
    });
}

#[test]
fn uploads_above_the_limit_are_refused_and_leave_room_for_a_new_link() {
    with_echo(async |world, log| {
        let peer = world.peer(1, 0);
        let uploads = join_all((0..100).map(|_| upload(world, 1, Duration::ZERO, secs(20))));
        let (results, asked) = tokio::join!(uploads, after(secs(1), peer.ask(&Item(0), secs(1))));
        assert_eq!(asked, Ok(()));

        let count = |expected| results.iter().filter(|result| **result == expected).count();
        assert_eq!(
            [Ok(BODY_BYTES), Err(AskError::NotSent(NotSent::Never(Cause::Busy)))].map(count),
            [64, 36]
        );
        assert_eq!(world.nodes[0].metrics().dropped["handler_busy"], 36);
        assert_eq!(log.with("64 pending uploads").len(), 1);
    });
}

#[test]
fn upload_is_refused_while_either_node_has_max_streams_uploads() {
    // Node 0 is the receiver, and node 1 is the sender.
    for limited in [0, 1] {
        Log::of(async |log| {
            let mut world = World::new(1, Config::lan());
            for i in 0..2 {
                let max_streams = if i == limited { 4 } else { 512 };
                world.add(world.builder(i).config(Config { max_streams, ..Config::lan() })).await;
            }
            world.meet().await;
            serve_echo(&world.nodes[0]);

            let uploads = (0..6).map(|n| after(secs(n), upload(&world, 1, Duration::ZERO, secs(20))));
            let results = join_all(uploads).await;

            assert_eq!(results[..4], vec![Ok(BODY_BYTES); 4]);
            assert_eq!(results[4..], vec![Err(AskError::NotSent(NotSent::Never(Cause::Busy))); 2]);
            assert_eq!(world.nodes[limited].metrics().dropped["too_many_streams"], 2);
            assert_eq!(log.with("the number of uploads has reached max_streams").len(), 1);
            assert_eq!(upload(&world, 1, Duration::ZERO, Duration::ZERO).await, Ok(BODY_BYTES));
        });
    }
}

#[test]
fn upload_for_an_old_instance_does_not_reach_the_new_instance() {
    with_cluster(1, Config::lan(), 2, async |mut world| {
        let old = world.peer(1, 0);
        world.kill(0).await;
        // A new instance takes over the address before node 1 notices.
        world.nodes[0] = world.builder(0).rng_seed(77).start().await.unwrap();
        let (handler, mut uploads) = channel::<Upload<Work>>();
        world.nodes[0].serve_upload(handler).unwrap().detach();

        let result = old.upload(&Work::default(), body(Duration::ZERO)).await;
        assert_eq!(result, Err(AskError::NotSent(NotSent::Never(Cause::Replaced))));

        world.join_to(0, 1).await;
        sleep(secs(10)).await;
        let result = old.upload(&Work::default(), body(Duration::ZERO)).await;
        assert_eq!(result, Err(AskError::Send(SendError::Gone)));
        assert!(timeout(secs(1), uploads.recv()).await.is_err());
    });
}

#[test]
fn upload_fails_if_its_handler_stops_and_the_next_upload_is_refused() {
    with_workers(async |world, _| {
        let (handler, mut uploads) = channel::<Upload<Work>>();
        world.nodes[0].serve_upload(handler).unwrap().detach();
        let stop_handler = async move {
            let (mut upload, _responder) = uploads.recv().await.unwrap();
            assert_eq!(upload.body.next().await.unwrap().unwrap()[0], 1);
        };

        let (result, ()) = tokio::join!(upload(world, 1, Duration::ZERO, Duration::ZERO), stop_handler);
        assert_eq!(result, Err(AskError::HandlerGone));
        assert_eq!(world.nodes[0].metrics().dropped["handler_gone"], 1);

        let result = upload(world, 1, Duration::ZERO, Duration::ZERO).await;
        assert_eq!(result, Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))));
    });
}

#[test]
fn oversized_head_reports_the_exact_limit() {
    with_echo(async |world, _| {
        let peer = world.peer(1, 0);
        let limit = Config::lan().max_ordered_size;
        let send = async |payload_len: usize| {
            let head = Work { payload: vec![0; payload_len].into(), ..Work::default() };
            peer.upload(&head, stream::iter([Ok(Bytes::from("text"))])).await
        };

        let Err(AskError::Send(SendError::TooLarge { len, max })) = send(limit - 1).await else {
            panic!("the head should be too large")
        };
        assert_eq!(max, limit);

        let overhead = len - (limit - 1);
        let largest_payload = limit - overhead;
        assert_eq!(send(largest_payload).await.unwrap(), "text");
        assert_eq!(
            send(largest_payload + 1).await,
            Err(AskError::Send(SendError::TooLarge { len: max + 1, max }))
        );
    });
}

#[test]
fn leave_waits_for_an_outgoing_upload_or_reports_it() {
    for (duration, discarded) in [(secs(16), 0), (secs(21), 1)] {
        with_echo(async |world, log| {
            let leave = after(secs(1), async {
                let report = world.nodes[1].leave(secs(20)).await.unwrap();
                world.kill(1).await;
                report
            });
            let (result, report) = tokio::join!(upload(world, 1, Duration::ZERO, duration), leave);

            assert_eq!((result.is_ok(), report.discarded), (discarded == 0, discarded));
            assert_eq!(log.with("before the outgoing uploads").len() as u64, discarded);
        });
    }
}

#[test]
fn upload_accepts_a_body_that_is_not_send_and_is_send_if_its_body_is() {
    with_echo(async |world, _| {
        let peer = world.peer(1, 0);
        let work = Work::default();
        let local_body = stream::iter([Rc::new("text")]).map(|text| Ok(Bytes::from(*text)));
        assert_eq!(peer.upload(&work, local_body).await.unwrap(), "text");

        let sendable =
            futures_util::FutureExt::boxed(async move { peer.upload(&work, body(secs(0)).boxed()).await });
        assert_eq!(sendable.await.unwrap().len(), BODY_BYTES);
    });
}

#[cfg(feature = "full")]
#[test]
fn upload_forwards_the_payload_of_an_actix_web_request() {
    use actix_web::test::TestRequest;
    use actix_web::{FromRequest, web};

    with_echo(async |world, _| {
        let (request, mut raw) = TestRequest::post().set_payload("text").to_http_parts();
        let payload = web::Payload::from_request(&request, &mut raw).await.unwrap();

        let body = payload.map_err(io::Error::other);
        assert_eq!(world.peer(1, 0).upload(&Work::default(), body).await.unwrap(), "text");
    });
}
