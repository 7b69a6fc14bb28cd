//! `serve_axum` and `serve_actix`: the probes, the draining, and several servers.

use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use actix::Arbiter;
use actix_memberlist::{
    BeforeLeave, Cluster, GracefulShutdown, HttpListener, LeaveReport, MemberState, ReadinessCheck,
    ShutdownError, handler_fn,
};
use actix_web::dev::{Server, Service};
use actix_web::error::ErrorForbidden;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::StatusCode;
use axum::routing::get;
use memberlist_tests::http::{Connection, Response};
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{local, real, started};
use memberlist_tests::{ms, secs};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const HOUR: Duration = secs(3600);
const SYSTEM_WARNING: &str = "the actix system stopped before the node had left";

#[derive(Clone, Copy, Debug)]
enum Framework {
    Axum,
    Actix,
}

/// Serves an application with three routes, which refuses every other path.
async fn serve(
    framework: Framework,
    shutdown: &GracefulShutdown,
    listener: HttpListener,
) -> Result<LeaveReport, ShutdownError> {
    let handle = shutdown.clone();
    let last_request = move || {
        handle.begin();
        let stopping = handle.stop_serving();
        async move {
            stopping.await;
            sleep(ms(200)).await;
            "finished"
        }
    };

    if let Framework::Axum = framework {
        let router = Router::new()
            .route(
                "/app/client",
                get(async |ConnectInfo(client): ConnectInfo<SocketAddr>| client.ip().to_string()),
            )
            .route("/app/upgrade", get((StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade")])))
            .route("/app/last", get(last_request))
            .fallback(StatusCode::FORBIDDEN);
        return shutdown.serve_axum(listener, router).await;
    }

    let app = move || {
        App::new()
            .route(
                "/app/client",
                web::to(async |request: HttpRequest| request.peer_addr().unwrap().ip().to_string()),
            )
            .route(
                "/app/upgrade",
                web::to(async || HttpResponse::SwitchingProtocols().upgrade("websocket").finish()),
            )
            .route("/app/last", web::to(last_request.clone()))
            .wrap_fn(|request, routes| {
                let response = request.path().starts_with("/app/").then(|| routes.call(request));
                async move { response.ok_or_else(|| ErrorForbidden(""))?.await }
            })
    };
    shutdown.serve_actix(listener, app).await
}

fn for_each_framework(test: impl AsyncFn(Framework, Cluster)) {
    for framework in [Framework::Axum, Framework::Actix] {
        println!("{framework:?}");
        real(async { test(framework, started(local("node")).await).await });
    }
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    (listener, addr)
}

async fn request(addr: SocketAddr, path: &'static str) -> Response {
    spawn_blocking(move || Connection::open(addr)?.request("GET", path, "", "")).await.unwrap().unwrap()
}

async fn status_and_body(addr: SocketAddr, path: &'static str) -> String {
    let response = request(addr, path).await;
    format!("{} {}", response.status, response.body.trim_end())
}

#[test]
fn probes_follow_the_checks_a_drain_and_the_shutdown() {
    for_each_framework(async |framework, node| {
        let shutdown = GracefulShutdown::manual(&node).deadline(HOUR).drain_delay(HOUR / 2);
        let is_connected = Arc::new(AtomicBool::new(false));
        let checked = is_connected.clone();
        node.add_readiness_check(ReadinessCheck::new("a private name", move || checked.load(SeqCst)));
        let (listener, addr) = listen();

        let probes = async {
            assert_eq!(status_and_body(addr, "/readyz").await, "503 not ready: starting");
            is_connected.store(true, SeqCst);
            assert_eq!(status_and_body(addr, "/readyz?verbose").await, "200 ready");

            node.set_tag("drain", "true").await.unwrap();
            assert_eq!(status_and_body(addr, "/readyz").await, "503 not ready: drained");
            node.remove_tag("drain").await.unwrap();
            assert_eq!(status_and_body(addr, "/readyz").await, "200 ready");

            shutdown.begin();
            assert_eq!(status_and_body(addr, "/readyz").await, "503 not ready: shutting down");
            assert_eq!(status_and_body(addr, "/livez").await, "200 it runs");
            assert_eq!(status_and_body(addr, "/app/client").await, "200 127.0.0.1");
            node.shutdown().await;
        };
        let (result, ()) = tokio::join!(serve(framework, &shutdown, listener.into()), probes);
        assert!(matches!(result, Err(ShutdownError::Stopped)), "{result:?}");
    });
}

#[test]
fn responses_other_than_upgrades_close_their_connection_once_the_shutdown_has_begun() {
    for_each_framework(async |framework, node| {
        let shutdown = GracefulShutdown::manual(&node).deadline(HOUR).drain_delay(HOUR / 2);
        let (listener, addr) = listen();

        let clients = async {
            for expected in [None, Some("close")] {
                for (path, status) in [("/app/client", 200), ("/refused", 403), ("/livez", 200)] {
                    let response = request(addr, path).await;
                    assert_eq!(
                        (response.status, response.header("connection")),
                        (status, expected),
                        "{path}"
                    );
                }
                assert_eq!(request(addr, "/app/upgrade").await.header("connection"), Some("upgrade"));
                shutdown.begin();
            }
            node.shutdown().await;
        };
        let (_stopped, ()) = tokio::join!(serve(framework, &shutdown, listener.into()), clients);
    });
}

#[test]
fn request_that_is_open_when_the_server_stops_finishes() {
    for_each_framework(async |framework, node| {
        let shutdown = GracefulShutdown::manual(&node).deadline(HOUR).drain_delay(Duration::ZERO);
        let (listener, addr) = listen();

        let server = serve(framework, &shutdown, listener.into());
        let (report, response) = tokio::join!(server, status_and_body(addr, "/app/last"));

        assert_eq!(response, "200 finished");
        assert!(!report.unwrap().requests_abandoned && !node.is_running());
    });
}

#[test]
fn unusable_address_is_named_and_the_node_leaves() {
    let (_taken, addr) = listen();
    let in_use = format!("cannot listen on {addr}: ");
    let malformed = "cannot listen on \"8080\": expected a host and a port";

    for (address, expected) in [(format!(" {addr}\n"), in_use.as_str()), ("8080".to_owned(), malformed)] {
        for_each_framework(async |framework, node| {
            let shutdown = GracefulShutdown::manual(&node);
            let error = serve(framework, &shutdown, (&address).into()).await.unwrap_err().to_string();

            assert!(error.contains(expected), "{error}");
            assert!(!node.is_running());
            assert_eq!(node.view().local().state, MemberState::Left);
        });
    }
}

#[test]
fn node_leaves_if_an_application_factory_fails_or_panics() {
    for panics in [false, true] {
        real(async {
            let node = started(local("node")).await;
            let app = move || {
                assert!(!panics, "no database");
                App::new().data_factory(async || Err::<(), _>("no database"))
            };
            let result = GracefulShutdown::manual(&node).serve_actix(("127.0.0.1", 0), app).await;

            assert!(matches!(result, Err(ShutdownError::Server(_))), "{result:?}");
            assert_eq!(node.view().local().state, MemberState::Left);
        });
    }
}

/// Gives the node a slow handoff on `arbiter`. The flag is set when that handoff has finished.
fn hand_off_on(arbiter: &Arbiter, node: &Cluster) -> Arc<AtomicBool> {
    let has_finished = Arc::new(AtomicBool::new(false));
    let flag = has_finished.clone();
    let hand_off = async move |_: BeforeLeave| {
        sleep(ms(100)).await;
        flag.store(true, SeqCst);
    };

    let (report, recipient) = mpsc::channel();
    arbiter.spawn_fn(move || {
        let _ = report.send(handler_fn(hand_off));
    });
    node.before_leave(recipient.recv().unwrap());
    has_finished
}

/// Returns a server that stops the current actix system when it ends.
fn server_with_own_signal(signal: impl Future<Output = ()> + Send + 'static) -> Server {
    HttpServer::new(App::new).workers(1).shutdown_signal(signal).bind("127.0.0.1:0").unwrap().run()
}

#[test]
fn several_servers_stop_with_the_first_and_leave_the_arbiters_to_every_node() {
    Log::during(|log| {
        real(async {
            let arbiter = Arbiter::new();
            let nodes = [started(local("first")).await, started(local("second")).await];
            let handoffs = nodes.each_ref().map(|node| hand_off_on(&arbiter, node));
            let shutdown = GracefulShutdown::manual(&nodes[0]).drain_delay(Duration::ZERO);

            let [(public, public_addr), (internal, internal_addr)] = [listen(), listen()];
            let public = shutdown.actix_server(App::new).workers(1).listen(public).unwrap().run();
            let internal = shutdown.actix_server(App::new).workers(1).listen(internal).unwrap().run();
            let handle = internal.handle();
            let clients = async {
                assert_eq!(status_and_body(public_addr, "/readyz").await, "200 ready");
                assert_eq!(status_and_body(internal_addr, "/readyz").await, "200 ready");
                handle.stop(true).await;
            };
            let servers = [public, internal, server_with_own_signal(shutdown.stop_serving())];
            let (report, ()) = tokio::join!(shutdown.serve_actix_servers(servers), clients);
            assert!(!report.unwrap().requests_abandoned);

            nodes[1].leave(HOUR).await.unwrap();
            assert_eq!(handoffs.map(|handoff| handoff.load(SeqCst)), [true, true]);
            assert!(log.with(SYSTEM_WARNING).is_empty());
            arbiter.stop();
        });
    });
}

#[test]
fn system_that_stops_before_the_leave_causes_a_warning() {
    for is_wrapped in [false, true] {
        Log::during(|log| {
            real(async {
                let node = started(local("node")).await;
                let shutdown = GracefulShutdown::manual(&node).drain_delay(Duration::ZERO);
                let server = server_with_own_signal(shutdown.stop_serving());

                shutdown.begin();
                let report = if is_wrapped {
                    shutdown.run(Box::pin(server)).await
                } else {
                    shutdown.run(server).await
                };
                report.unwrap();
                assert_eq!(log.with(SYSTEM_WARNING).len(), usize::from(is_wrapped));
            });
        });
    }
}
