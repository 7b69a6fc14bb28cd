//! Membership over real sockets: binding, shutdown, and a stalled actor.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix::System;
use actix_memberlist::network::SystemNetwork;
use actix_memberlist::{Cluster, Config, MemberState, NodeEvent, StartError, Until, View};
use memberlist_tests::altered_network::{Alteration, Altered};
use memberlist_tests::loopback::{WAIT_LIMIT, local, patient};
use memberlist_tests::ms;
use memberlist_tests::recorder::node_events;
use tokio::time::{sleep, timeout};

/// Returns an address that is currently free for both UDP and TCP.
fn free_port() -> SocketAddr {
    loop {
        let tcp = TcpListener::bind(("127.0.0.1", 0)).expect("there is a free port");
        let addr = tcp.local_addr().expect("the socket should be bound");
        if UdpSocket::bind(addr).is_ok() {
            return addr;
        }
    }
}

#[test]
fn start_binds_nothing_if_the_tcp_or_udp_port_is_in_use() {
    System::new().block_on(async {
        let busy = |started: Result<Cluster, StartError>, at: SocketAddr| match started {
            Err(StartError::Bind(addr, error)) => {
                assert_eq!((addr, error.kind()), (at, std::io::ErrorKind::AddrInUse));
            }
            other => panic!("{other:?}"),
        };
        let at = free_port();
        let datagrams = UdpSocket::bind(at).expect("the address should be free");
        busy(local("n").bind_addr(at).start().await, at);
        let streams = TcpListener::bind(at).expect("the node should release the port");
        drop(datagrams);
        busy(local("n").bind_addr(at).start().await, at);
        drop(UdpSocket::bind(at).expect("the node should release the port"));
        drop(streams);
        let node = local("n").bind_addr(at).start().await.expect("the address should be free");
        busy(local("other").bind_addr(at).start().await, at);
        node.shutdown().await;
        let again = local("n").bind_addr(at).start().await.expect("shutdown should release the port");
        again.shutdown().await;
    });
}

#[test]
fn a_node_outlives_the_system_in_which_it_was_started_and_can_still_leave() {
    let (a, b) = actix::System::new().block_on(async {
        let (a, b) = (
            local("a").start().await.expect("the node should start"),
            local("b").start().await.expect("the node should start"),
        );
        b.join(&[&a.view().local().addr.to_string()]).await.expect("the join should succeed");
        // Stop the system, as a web server does on SIGTERM.
        actix::System::current().stop();
        (a, b)
    });
    actix::System::new().block_on(async {
        assert!(b.leave(WAIT_LIMIT).await.expect("the node should be running").announced);
        let has_left = |view: &View| view.get("b").is_some_and(|b| b.state == MemberState::Left);
        assert!(a.ready(has_left, WAIT_LIMIT).await.unwrap().is_met());
        b.shutdown().await;
        a.shutdown().await;
    });
}

#[test]
fn port_0_is_one_port_for_datagrams_and_streams_over_ipv4_and_ipv6() {
    actix::System::new().block_on(async {
        for ip in [[127, 0, 0, 1].into(), std::net::IpAddr::V6(Ipv6Addr::LOCALHOST)] {
            let start = async |name: &str| {
                let bind = SocketAddr::new(ip, 0);
                Cluster::builder(name)
                    .config(patient())
                    .bind_addr(bind)
                    .start()
                    .await
                    .expect("the node should start")
            };
            let (a, b) = (start("a").await, start("b").await);
            let at = a.view().local().addr;
            assert_eq!(at.ip(), ip);
            assert!(std::net::UdpSocket::bind(at).is_err() && std::net::TcpListener::bind(at).is_err());
            b.join(&[&at.to_string()]).await.expect("the join should succeed");
            assert!(a.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
            b.shutdown().await;
            a.shutdown().await;
            assert!(std::net::UdpSocket::bind(at).is_ok(), "the port should be released");
        }
    });
}

/// Makes the next datagram read block for 1.5 s.
#[derive(Clone)]
struct BlockingRead(Arc<AtomicBool>);

impl Alteration for BlockingRead {
    fn before_recv(&self) -> io::Result<()> {
        if self.0.swap(false, Relaxed) {
            // Block deliberately in a call that must not block.
            std::thread::sleep(ms(1500));
        }
        Ok(())
    }
}

#[test]
fn stalled_actor_is_reported_and_lowers_node_health() {
    actix::System::new().block_on(async {
        let stick = Arc::new(AtomicBool::new(false));
        let config = Config { stall_after: ms(300), ..Config::local() };
        let bind: SocketAddr = ([127, 0, 0, 1], 0).into();
        let a = Cluster::builder("a")
            .config(config.clone())
            .bind_addr(bind)
            .network(Altered(SystemNetwork, BlockingRead(stick.clone())));
        let a = a.start().await.expect("the node should start");
        let b = Cluster::builder("b")
            .config(config)
            .bind_addr(bind)
            .start()
            .await
            .expect("the node should start");
        b.join(&[&a.view().local().addr.to_string()]).await.expect("the join should succeed");
        let mut told = node_events(&a);
        stick.store(true, Relaxed);
        // On a slow machine, other handlers may also appear stalled.
        let since = loop {
            if let NodeEvent::Stalled { actor: "Transport", since } = timeout(WAIT_LIMIT, told.recv())
                .await
                .expect("timed out")
                .expect("the node should be running")
            {
                break since;
            }
        };
        assert!(since >= ms(300));
        assert!(a.metrics().stalls >= 1);
        // The first probe after the stall has a longer timeout. Its ack quickly restores the health score.
        let doubted = async {
            while a.metrics().degraded_probes == 0 {
                sleep(ms(5)).await;
            }
        };
        timeout(WAIT_LIMIT, doubted).await.expect("the health score should degrade");
        a.shutdown().await;
        b.shutdown().await;
    });
}

#[test]
fn node_starts_and_leaves_without_any_actix_system() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let (a, b) = (local("a").start().await.expect("a node"), local("b").start().await.expect("a node"));
        b.join(&[&a.view().local().addr.to_string()]).await.expect("the join succeeds");
        assert!(a.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
        assert!(b.leave(WAIT_LIMIT).await.expect("the node is running").announced);
        b.shutdown().await;
        assert!(a.is_running() && !b.is_running());
        a.shutdown().await;
    });
}
