//! Firewalls, blocked UDP, sidecars and idle timeouts.

use tokio::time::sleep;

use super::*;

/// Returns true if a read neither completes nor fails within a second.
async fn hangs(stream: &mut Stream) -> bool {
    timeout(ms(1000), stream.read(&mut [0])).await.is_err()
}

async fn assert_carries(from: &mut Stream, to: &mut Stream) {
    from.write_all(b"x").await.unwrap();
    assert_eq!(to.read_u8().await.unwrap(), b'x');
}

#[test]
fn icmp_firewall_fails_dials_drops_datagrams_and_stalls_streams() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        network.set_firewall(host(2), Some(Firewall::Icmp));
        for (from, to) in [(&a, &b), (&b, &a)] {
            assert_eq!(error_kind(from.dial(to.local_addr()).await), io::ErrorKind::HostUnreachable);
            from.try_send(b"x", to.local_addr()).unwrap();
            assert_eq!(received_within(to, 100).await, None);
        }
        dialled.write_all(b"x").await.unwrap();
        assert!(hangs(&mut accepted).await);
        network.set_firewall(host(2), None);
        assert_eq!(accepted.read_u8().await.unwrap(), b'x');
        assert_eq!((network.stats().rejected, network.stats().blocked), (2, 2));
    });
}

#[test]
fn resetting_firewall_refuses_dials_and_spares_only_idle_streams() {
    simulate(async {
        let network = MemoryNetwork::new(2);
        let (a, b) = pair(&network, 10).await;
        let (mut idle, mut idle_peer) = connect(&a, &b).await;
        let (mut busy, mut busy_peer) = connect(&a, &b).await;
        let (closed, mut closed_peer) = connect(&a, &b).await;
        network.set_firewall(host(2), Some(Firewall::TcpReset));
        assert_eq!(error_kind(a.dial(host(2)).await), io::ErrorKind::ConnectionRefused);
        assert_eq!(error_kind(b.dial(host(1)).await), io::ErrorKind::ConnectionRefused);
        busy.write_all(b"x").await.unwrap();
        drop(closed);
        for stream in [&mut busy, &mut busy_peer, &mut closed_peer] {
            assert_eq!(error_kind(stream.read(&mut [0]).await), io::ErrorKind::ConnectionReset);
        }
        network.set_firewall(host(2), None);
        assert_carries(&mut idle, &mut idle_peer).await;
    });
}

#[test]
fn blocked_udp_affects_both_directions_and_no_stream() {
    simulate(async {
        let network = MemoryNetwork::new(3);
        let (a, b) = pair(&network, 10).await;
        for blocked in [true, false] {
            network.set_udp_blocked(host(2), blocked);
            for (from, to) in [(&a, &b), (&b, &a)] {
                from.try_send(b"x", to.local_addr()).unwrap();
                assert_eq!(received_within(to, 100).await.is_none(), blocked);
                let (mut dialled, mut accepted) = connect(from, to).await;
                assert_carries(&mut dialled, &mut accepted).await;
            }
        }
    });
}

#[test]
fn sidecar_rewrites_the_source_of_inbound_streams_only() {
    simulate(async {
        let network = MemoryNetwork::new(4);
        let (a, b) = pair(&network, 10).await;
        network.set_sidecar(host(2), Some(Sidecar::Running));
        let _streams = (a.dial(host(2)).await.unwrap(), b.dial(host(1)).await.unwrap());
        assert_eq!(accept(&b).await.1.ip(), Ipv4Addr::new(127, 0, 0, 6));
        assert_eq!(accept(&a).await.1.ip(), host(2).ip());
        a.try_send(b"x", host(2)).unwrap();
        assert_eq!(receive(&b).await.1, host(1));
    });
}

#[test]
fn sidecar_at_either_end_accepts_a_dial_to_a_crashed_node_and_closes_it() {
    for at in [1, 2] {
        simulate(async {
            let network = MemoryNetwork::new(5);
            let (a, b) = pair(&network, 10).await;
            network.set_sidecar(host(at), Some(Sidecar::Running));
            drop(b);
            let mut dialled = a.dial(host(2)).await.unwrap();
            dialled.write_all(b"hello").await.unwrap();
            assert_eq!(read_all(&mut dialled).await, b"");
        });
    }
}

#[test]
fn outbound_sidecar_hangs_if_the_remote_is_unplugged_and_closes_if_it_rejects() {
    simulate(async {
        let network = MemoryNetwork::new(6);
        let (a, b) = pair(&network, 10).await;
        network.set_sidecar(host(1), Some(Sidecar::Running));
        for firewall in [Firewall::Icmp, Firewall::TcpReset] {
            network.set_firewall(host(2), Some(firewall));
            assert_eq!(read_all(&mut a.dial(host(2)).await.unwrap()).await, b"");
        }
        network.set_firewall(host(2), None);
        network.unplug(host(2));
        assert!(hangs(&mut a.dial(host(2)).await.unwrap()).await);
        assert!(timeout(ms(100), accept(&b)).await.is_err());
    });
}

#[test]
fn stopped_sidecar_closes_its_streams_and_refuses_dials_until_it_restarts() {
    simulate(async {
        let network = MemoryNetwork::new(7);
        let (a, b) = pair(&network, 10).await;
        network.set_sidecar(host(2), Some(Sidecar::Running));
        let streams = [connect(&a, &b).await, connect(&b, &a).await];
        network.set_sidecar(host(2), Some(Sidecar::Stopped));
        for (mut dialled, mut accepted) in streams {
            assert_eq!((read_all(&mut dialled).await, read_all(&mut accepted).await), (vec![], vec![]));
        }
        assert_eq!(error_kind(a.dial(host(2)).await), io::ErrorKind::ConnectionRefused);
        assert_eq!(error_kind(b.dial(host(1)).await), io::ErrorKind::ConnectionRefused);
        network.set_sidecar(host(2), Some(Sidecar::Running));
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        assert_carries(&mut dialled, &mut accepted).await;
    });
}

#[test]
fn idle_timeout_counts_from_the_last_traffic_in_either_direction() {
    simulate(async {
        let network = MemoryNetwork::new(8);
        let (a, b) = pair(&network, 10).await;
        let (mut older, _older_peer) = connect(&a, &b).await;
        network.set_idle_timeout(host(2), Some(ms(500)));
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        sleep(ms(400)).await;
        assert_carries(&mut accepted, &mut dialled).await;
        let last_traffic = Instant::now();
        assert_eq!(error_kind(older.read(&mut [0]).await), io::ErrorKind::ConnectionReset);
        assert!(last_traffic.elapsed() < ms(100));
        assert_eq!(error_kind(accepted.read(&mut [0]).await), io::ErrorKind::ConnectionReset);
        assert_eq!(last_traffic.elapsed(), ms(500));
    });
}
