//! The rate limiter's client addresses behind real nginx and HAProxy. Each client has its own loopback address.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::{ClientAddress, RateLimiter};
use actix_web::{App, HttpServer, web};
use axum::Router;
use axum::extract::{ConnectInfo, Request};
use memberlist_tests::directory::Directory;
use memberlist_tests::loopback::{local, real, started, wait_until};
use memberlist_tests::process::Process;
use memberlist_tests::{secs, tools};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

const NGINX_APPENDS: Proxy = Proxy::Nginx("proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;");
const HAPROXY_APPENDS: Proxy = Proxy::HaProxy("option forwardfor");

/// The statuses of the three requests of [`visit`] if the clients have separate limits, or share one.
const SEPARATE: [u16; 3] = [200, 429, 200];
const SHARED: [u16; 3] = [200, 429, 429];

/// A proxy with its directives for headers.
#[derive(Clone, Copy, Debug)]
enum Proxy {
    Nginx(&'static str),
    HaProxy(&'static str),
}

impl Proxy {
    fn command(self) -> Command {
        Command::new(match self {
            Self::Nginx(_) => "nginx",
            Self::HaProxy(_) => "haproxy",
        })
    }

    fn start(self, address: SocketAddr, backend: SocketAddr, directory: &Directory) -> Process {
        let mut command = self.command();
        let config = match self {
            Self::Nginx(directives) => {
                command.args(["-e", "stderr", "-p"]).arg(directory.path()).arg("-c");
                let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
                let paths = paths.map(|name| format!("{name}_temp_path {name};")).concat();
                format!(
                    "daemon off; master_process off; pid pid; error_log stderr; events {{}}
                    http {{
                        access_log off; {paths}
                        server {{ listen {address}; location / {{ proxy_pass http://{backend}; {directives} }} }}
                    }}"
                )
            }
            Self::HaProxy(directives) => {
                command.args(["-db", "-n", "16", "-f"]);
                format!(
                    "listen web
                    mode http
                    bind {address}
                    timeout connect 60s
                    timeout client 60s
                    timeout server 60s
                    {directives}
                    server app {backend}\n"
                )
            }
        };
        Process::spawn(command.arg(directory.write("config", config)))
    }
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Sends a request from 127.0.0.`client`, with forged headers that end in the number `forged`.
async fn status(proxy: SocketAddr, client: u8, forged: u8) -> u16 {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, client], 0).into()).unwrap();
    let mut stream = socket.connect(proxy).await.unwrap();

    let headers = format!("X-Forwarded-For: 192.0.2.{forged}\r\nX-Real-IP: 192.0.2.{forged}\r\n").repeat(2);
    let request = format!("GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Starts the proxies, of which the first is the outermost. One client sends two requests, and another sends one.
async fn visit(proxies: &[Proxy], mut front: SocketAddr) -> [u16; 3] {
    let mut running = Vec::new();
    for proxy in proxies.iter().rev() {
        // The listener reserves the port, which the proxy binds on an address that only these tests use.
        let (reservation, mut address) = listen();
        address.set_ip([127, 255, 80, 1].into());

        let directory = Directory::new();
        running.push((proxy.start(address, front, &directory), directory, reservation));
        wait_until("the proxy", || TcpStream::connect(address).is_ok()).await;
        front = address;
    }
    [status(front, 2, 1).await, status(front, 2, 2).await, status(front, 3, 1).await]
}

async fn visit_actix(proxies: &[Proxy], limiter: RateLimiter, clients: ClientAddress) -> [u16; 3] {
    let app = move || {
        let clients = clients.clone();
        let limit = limiter.middleware(move |request| Some(clients.of_actix_request(request)));
        App::new().wrap(limit).default_service(web::to(async || "ok"))
    };
    let (listener, address) = listen();
    let server = HttpServer::new(app).workers(1).disable_signals().listen(listener).unwrap().run();
    let handle = server.handle();

    let (result, statuses) = tokio::join!(server, async {
        let statuses = visit(proxies, address).await;
        handle.stop(false).await;
        statuses
    });
    result.unwrap();
    statuses
}

async fn visit_axum(proxies: &[Proxy], limiter: RateLimiter, clients: ClientAddress) -> [u16; 3] {
    let limit = limiter.layer(move |request: &Request| {
        let peer = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|peer| peer.ip());
        Some(clients.of_http_request(peer, request))
    });
    let router = Router::new().fallback(async || "ok").layer(limit);
    let (listener, address) = listen();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let server = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>());

    tokio::select! {
        result = server.into_future() => panic!("the server stopped: {result:?}"),
        statuses = visit(proxies, address) => statuses,
    }
}

fn check(proxies: &[Proxy], clients: ClientAddress, expected: [u16; 3]) {
    if proxies.iter().any(|proxy| !tools::works(proxy.command().arg("-v"))) {
        return;
    }

    real(async {
        let node = started(local("web")).await;
        let services = Services::start(&node).await.unwrap();
        let limiter = |name| services.rate_limiter(name, 1, secs(3600)).start().unwrap();

        let actix = visit_actix(proxies, limiter("actix"), clients.clone()).await;
        let axum = visit_axum(proxies, limiter("axum"), clients.clone()).await;
        assert_eq!([actix, axum], [expected; 2], "{proxies:?}, {clients:?}");
    });
}

fn behind() -> ClientAddress {
    ClientAddress::behind(["127.0.0.1"]).unwrap()
}

#[test]
fn proxy_that_appends_separates_clients_once_it_is_listed() {
    for proxy in [NGINX_APPENDS, HAPROXY_APPENDS] {
        check(&[proxy], ClientAddress::direct(), SHARED);
        check(&[proxy], behind(), SEPARATE);
        check(&[proxy], ClientAddress::behind(["127.0.0.0/8"]).unwrap().hops(1), SEPARATE);
    }
}

#[test]
fn named_header_separates_clients_whether_the_proxy_replaces_or_repeats_it() {
    let nginx = Proxy::Nginx("proxy_set_header X-Real-IP $remote_addr;");
    let haproxy = Proxy::HaProxy("option forwardfor header X-Real-IP");
    for proxy in [nginx, haproxy] {
        check(&[proxy], behind().header("X-Real-IP").unwrap(), SEPARATE);
    }
}

#[test]
fn hops_separate_clients_behind_an_unlisted_outer_proxy() {
    let proxies = [Proxy::HaProxy("option forwardfor\nsource 127.0.0.9"), NGINX_APPENDS];
    check(&proxies, behind(), SHARED);
    check(&proxies, behind().hops(2), SEPARATE);
}
