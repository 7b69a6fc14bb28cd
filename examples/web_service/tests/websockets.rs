//! The pings that keep a WebSocket open, and that detect a vanished client.

use std::future::poll_fn;
use std::time::Duration;

use actix_memberlist::prelude::*;
use actix_web::App;
use actix_web::body::{BoxBody, MessageBody, to_bytes};
use actix_web::dev::Payload;
use actix_web::http::{Method, StatusCode};
use actix_web::test::{TestRequest, call_service, init_service};
use actix_web::web::{Bytes, Data};
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Client, app};
use crate::shop::Shop;

const PING: &[u8] = &[0x89, 0];
const CLOSE: &[u8] = &[0x88, 0];
const MASKED_PING: &[u8] = &[0x89, 0x80, 0, 0, 0, 0];
const MASKED_PONG: &[u8] = &[0x8a, 0x80, 0, 0, 0, 0];

/// The client's end of a WebSocket.
struct Socket {
    outgoing: mpsc::Sender<&'static [u8]>,
    incoming: BoxBody,
}

async fn connect(cluster: &TestCluster) -> Socket {
    let (outgoing, mut sent) = mpsc::channel(1);
    let frames = stream::poll_fn(move |cx| sent.poll_recv(cx)).map(|frame| Ok(Bytes::from_static(frame)));
    let request = TestRequest::with_uri("/online/ann")
        .insert_header(("connection", "upgrade"))
        .insert_header(("upgrade", "websocket"))
        .insert_header(("sec-websocket-version", "13"))
        .insert_header(("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="));
    let (request, _) =
        request.to_request().replace_payload(Payload::Stream { payload: frames.boxed_local() });

    let shop: Shop = cluster.app(0);
    let shutdown = Data::new(GracefulShutdown::manual(&cluster.node(0)));
    let service = init_service(App::new().app_data(shutdown).service(shop.routes())).await;
    let response = call_service(&service, request).await;
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    Socket { outgoing, incoming: response.into_body() }
}

async fn assert_online_for_50_seconds(cluster: &TestCluster) {
    let client = Client::new(cluster);
    cluster.run_for(Duration::from_secs(49)).await;
    assert_eq!(client.ok(Method::GET, "/online", "").await, r#"["ann"]"#);

    cluster.run_for(Duration::from_secs(3)).await;
    assert_eq!(client.ok(Method::GET, "/online", "").await, "[]");
}

#[cluster_test]
async fn idle_client_stays_online_until_it_stops_answering_pings(cluster: TestCluster) {
    cluster.start(1, app).await;
    let mut socket = connect(&cluster).await;

    for _ in 0..5 {
        let next = poll_fn(|cx| socket.incoming.as_pin_mut().poll_next(cx));
        let frame = timeout(Duration::from_secs(21), next).await.expect("a ping");
        assert_eq!(frame.expect("an open socket").expect("a frame"), PING);
        socket.outgoing.send(MASKED_PONG).await.expect("an open socket");
    }

    assert_online_for_50_seconds(&cluster).await;
    assert_eq!(to_bytes(socket.incoming).await.expect("frames"), [PING, PING, CLOSE].concat());
}

#[cluster_test]
async fn client_with_a_full_socket_is_dropped(cluster: TestCluster) {
    cluster.start(1, app).await;
    let client = Client::new(&cluster);

    for sends_ping in [false, true] {
        let socket = connect(&cluster).await;
        for _ in 0..100 {
            assert_eq!(client.send(Method::POST, "/announcements", "hi").await.0, StatusCode::ACCEPTED);
        }
        cluster.run_for(Duration::from_millis(100)).await;
        if sends_ping {
            socket.outgoing.send(MASKED_PING).await.expect("an open socket");
        }

        assert_online_for_50_seconds(&cluster).await;
        let received = to_bytes(socket.incoming).await.expect("frames");
        assert!(received.ends_with(b"hi"), "the handler still waited to write: {received:?}");
    }
}
