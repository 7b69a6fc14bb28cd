//! `memberlist leave` with admin routes that are mounted on the application's own server.

use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::{GracefulShutdown, MemberState};
use actix_memberlist_admin::{Access, Admin};
use actix_web::{App, HttpServer};
use futures_util::FutureExt;
use memberlist_tests::http::try_http;
use memberlist_tests::loopback::{WAIT_LIMIT, local};
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::TOKEN;
use crate::real_time::application::{command, serve_beside};

/// Runs `client` against an application, and checks that the application shuts down gracefully.
async fn shut_down_by<T: Send + 'static>(client: fn(SocketAddr) -> T) -> T {
    let node = local("inside").start().await.unwrap();
    let shutdown = GracefulShutdown::manual(&node).drain_delay(Duration::from_millis(100));
    let admin = Admin::new(&node).unwrap();
    let routes = admin.clone();
    let app = move || App::new().service(routes.scope("/cluster", Access::Token(TOKEN.parse().unwrap())));
    let server =
        HttpServer::new(app).shutdown_signal(shutdown.stop_serving()).workers(1).bind("127.0.0.1:0").unwrap();

    let addr = server.addrs()[0];
    let response = spawn_blocking(move || client(addr));
    let served = timeout(WAIT_LIMIT, shutdown.run(server.run()));
    let has_left_early = async {
        shutdown.stop_serving().await;
        admin.left().now_or_never().is_some()
    };
    let (report, has_left_early) = tokio::try_join!(served, has_left_early.map(Ok)).unwrap();

    assert!(!report.unwrap().requests_abandoned);
    assert_eq!(node.view().local().state, MemberState::Left);
    assert!(!has_left_early);
    timeout(WAIT_LIMIT, admin.left()).await.unwrap();
    response.await.unwrap()
}

#[actix::test]
async fn leave_does_not_hold_up_the_server_that_it_stops() {
    let printed = shut_down_by(|addr| command(addr, TOKEN, &["leave"])).await;
    let expected = "the application is shutting down; the node will leave after its server has stopped\n";
    assert_eq!(printed, (0, expected.into()));
}

#[actix::test]
async fn route_on_the_server_that_it_stops_reports_a_pending_leave() {
    let post = |addr| {
        let token = format!("authorization: Bearer {TOKEN}\r\n");
        try_http(addr, "POST", "/cluster/v1/leave", &token, "{}").unwrap()
    };
    let response = shut_down_by(post).await;
    assert!(response.status == 202 && response.body.contains("pending"), "{response:?}");
}

#[test]
fn application_whose_shutdown_is_not_running_leaves_and_keeps_serving() {
    let addr = serve_beside(async |node| GracefulShutdown::manual(node));
    assert_eq!(command(addr, TOKEN, &["leave"]), (0, "left\n".into()));

    let info: Value = serde_json::from_str(&command(addr, TOKEN, &["--json", "info"]).1).unwrap();
    assert_eq!(info["state"], "left");
}
