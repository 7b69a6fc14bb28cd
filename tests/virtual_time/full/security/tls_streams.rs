//! TLS streams that stall, break, are truncated or carry garbage.

use std::sync::Arc;

use actix_memberlist::Config;
use actix_memberlist::discover::JoinError;
use actix_memberlist::network::memory::Tap;
use actix_memberlist::network::{Connection, Endpoint, Network};
use actix_memberlist::tls::TlsUse;
use actix_memberlist::tls::rustls::ClientConfig;
use actix_memberlist::tls::rustls::pki_types::ServerName;
use memberlist_tests::certificates::{Authority, NAME};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::streams::source;
use super::tls_cluster::{Double, WAIT_TIMEOUT, cluster, dropped, peer, serve, start, tls_drops};

/// Connects to node 0 as a TLS client that is not a node, and completes the handshake.
async fn connect(endpoint: &dyn Endpoint, config: ClientConfig) -> TlsStream<Box<dyn Connection>> {
    let stream = endpoint.dial(addr(0)).await.expect("the node should be listening");
    let name = ServerName::try_from(NAME).expect("a name");
    let connector = TlsConnector::from(Arc::new(config));
    connector.connect(name, stream).await.expect("the handshake should succeed")
}

#[test]
fn stalled_or_trickling_handshake_times_out_like_any_silent_stream() {
    paused(async {
        let authority = Authority::new();
        let world = cluster(5, &authority, 1).await;
        let node = &world.nodes[0];
        let stranger = source(&world, "10.9.9.9:1").await;
        // Send a valid ClientHello either without its last byte, or byte by byte.
        let tap = Tap::default();
        world.network.tap(tap.clone());
        let own = authority.sign(&[NAME], |_| ());
        drop(connect(&*stranger, authority.client(Some(&own))).await);
        let hello = tap.streams()[0].said[0].1.clone();
        assert!(hello[0] == 0x16 && hello.len() > 100);
        for (sent, pause) in [(0, 0), (1, 0), (hello.len() - 1, 0), (hello.len(), 0), (hello.len() - 1, 1)] {
            let (start, before) = (Instant::now(), dropped(node, "stream_timeout"));
            let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
            let saying = async {
                for byte in &hello[..sent] {
                    if stream.write_all(&[*byte]).await.is_err() {
                        break;
                    }
                    sleep(secs(pause)).await;
                }
                // Read until the node closes the stream.
                let mut answer = Vec::new();
                let _ = stream.read_to_end(&mut answer).await;
            };
            timeout(WAIT_TIMEOUT, saying).await.expect("the node should drop the stream");
            assert!(start.elapsed() < secs(12), "{sent} {pause}: {:?}", start.elapsed());
            assert_eq!(dropped(node, "stream_timeout"), before + 1, "{sent} {pause}");
        }
        assert_eq!(node.metrics().streams_open, 0);
        // Many idle streams do not block other peers.
        let many: Vec<_> = futures_util::future::join_all((0..100).map(|_| stranger.dial(addr(0)))).await;
        let mut world = world;
        start(&mut world, &authority.tls()).await;
        world.nodes[1].join(&["10.0.0.1:7946"]).await.expect("the join should succeed");
        drop(many);
    });
}

#[test]
fn a_dial_of_a_peer_that_accepts_and_stays_silent_times_out() {
    paused(async {
        let authority = Authority::new();
        let world = cluster(6, &authority, 1).await;
        let mute = world.network.bind(addr(9)).await.expect("the address should be free");
        let start = Instant::now();
        let joined = world.nodes[0].join(&[&seed(9)]).await;
        assert_eq!(joined.err(), Some(JoinError::NoneReached(vec![(seed(9), JoinError::Timeout)])));
        assert!(start.elapsed() <= Config::lan().join_timeout, "{:?}", start.elapsed());
        drop(mute);
    });
}

#[test]
fn truncated_stream_is_distinguished_from_a_clean_close() {
    paused(async {
        let authority = Authority::new();
        let world = cluster(7, &authority, 1).await;
        let node = &world.nodes[0];
        let (stranger, own) = (source(&world, "10.9.9.9:1").await, authority.sign(&[NAME], |_| ()));
        for (i, (said, farewell, reason)) in [
            (&b""[..], false, "tls_cut"),
            (b"\xB1\0\x02", true, "truncated"),
            (b"\xB1\0\x02", false, "tls_cut"),
        ]
        .into_iter()
        .enumerate()
        {
            let mut stream = connect(&*stranger, authority.client(Some(&own))).await;
            stream.write_all(said).await.expect("the send should succeed");
            stream.flush().await.expect("the send should succeed");
            sleep(secs(1)).await;
            let before = dropped(node, reason);
            if farewell {
                stream.shutdown().await.expect("the send should succeed");
            }
            drop(stream);
            let counted = |_: &World| dropped(node, reason) == before + 1;
            assert!(
                world.wait_until(WAIT_TIMEOUT, counted).await.is_some(),
                "{i}: {reason}: {:?}",
                tls_drops(node)
            );
        }
    });
}

#[test]
fn garbage_after_a_valid_handshake_breaks_only_that_stream() {
    paused(async {
        let authority = Authority::new();
        let world = cluster(8, &authority, 2).await;
        let (stranger, own) = (source(&world, "10.9.9.9:1").await, authority.sign(&[NAME], |_| ()));
        let garbage: [&[u8]; 6] = [
            // The cases are an invalid record, an undecryptable record, a plaintext hello, an oversized
            // record, an alert and noise.
            &[0xB1; 40],
            &[0x17, 3, 3, 0, 20, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20],
            &[0x16, 3, 3, 0, 4, 0, 0, 0, 0],
            &[0x17, 3, 3, 0xFF, 0xFF, 1, 2, 3, 4],
            &[0x15, 3, 3, 0, 2, 2, 40],
            &[0xFF; 100],
        ];
        for (i, bytes) in garbage.into_iter().enumerate() {
            let mut stream = connect(&*stranger, authority.client(Some(&own))).await;
            // Wait for the node to complete the handshake.
            sleep(secs(1)).await;
            let before = dropped(&world.nodes[0], "tls_broken");
            stream.get_mut().0.write_all(bytes).await.expect("the send should succeed");
            let counted = |_: &World| dropped(&world.nodes[0], "tls_broken") == before + 1;
            assert!(
                world.wait_until(WAIT_TIMEOUT, counted).await.is_some(),
                "{i}: {:?}",
                tls_drops(&world.nodes[0])
            );
        }
        serve(&world.nodes[0]);
        assert_eq!(peer(&world.nodes[1], &world.nodes[0]).ask(&Double(4), WAIT_TIMEOUT).await, Ok(8));
    });
}

/// Overwrites one to three random bytes.
fn overwrite_random_bytes(bytes: &mut [u8], rng: &mut Xoshiro256PlusPlus) {
    for _ in 0..rng.random_range(1..4) {
        let index = rng.random_range(0..bytes.len());
        bytes[index] = rng.random();
    }
}

/// Inserts a run of random bytes at a random position.
fn insert_random_bytes(bytes: &mut Vec<u8>, rng: &mut Xoshiro256PlusPlus) {
    let index = rng.random_range(0..bytes.len());
    let len = rng.random_range(1..2000);
    let noise: Vec<u8> = (0..len).map(|_| rng.random()).collect();
    bytes.splice(index..index, noise);
}

#[test]
fn malformed_handshakes_do_not_harm_a_node() {
    paused(async {
        let authority = Authority::new();
        let mut world = cluster(11, &authority, 1).await;
        let (stranger, own) = (source(&world, "10.9.9.9:1").await, authority.sign(&[NAME], |_| ()));
        let tap = Tap::default();
        world.network.tap(tap.clone());
        let mut whole = connect(&*stranger, authority.client(Some(&own))).await;
        whole.write_all(b"\xB1\0\x02").await.expect("the send should succeed");
        whole.shutdown().await.expect("the send should succeed");
        sleep(secs(1)).await;
        let said = tap.streams()[0].of(true);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(11);
        for i in 0..3000 {
            let mut bytes = said.clone();
            match i % 3 {
                0 => bytes.truncate(rng.random_range(0..bytes.len())),
                1 => overwrite_random_bytes(&mut bytes, &mut rng),
                _ => insert_random_bytes(&mut bytes, &mut rng),
            }
            let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
            let _ = stream.write_all(&bytes).await;
            let _ = stream.shutdown().await;
            let mut answer = Vec::new();
            let answered = timeout(WAIT_TIMEOUT, stream.read_to_end(&mut answer)).await;
            assert!(answered.is_ok(), "the stream was left open for {bytes:02x?}");
        }
        // An endless ClientHello in records of maximum size.
        let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
        let record = [&[0x16, 3, 1, 0x40, 0][..], &[1, 0xFF, 0xFF, 0xFF], &[0; 0x4000 - 4]].concat();
        let mut sent = 0;
        let endless = async {
            while stream.write_all(&record).await.is_ok() {
                sent += record.len();
            }
        };
        timeout(WAIT_TIMEOUT, endless).await.expect("the node should drop the stream");
        // The node reads 64 KiB and discards 1 MiB while it sends its alert. One more window is in flight.
        assert!(sent < 1_300_000, "{sent} bytes were taken");

        let node = &world.nodes[0];
        assert_eq!((dropped(node, "panicked"), node.metrics().streams_open), (0, 0));
        for reason in ["no_tls", "tls_cut", "tls_broken"] {
            assert!(dropped(node, reason) > 5, "{:?}", tls_drops(node));
        }
        start(&mut world, &authority.tls()).await;
        world.nodes[1].join(&["10.0.0.1:7946"]).await.expect("the join should succeed");
    });
}

#[test]
fn tls_links_reconnect_without_loss_or_duplicates() {
    paused(async {
        let authority = Authority::new();
        let world = cluster(9, &authority, 2).await;
        let heard = serve(&world.nodes[1]);
        let to = peer(&world.nodes[0], &world.nodes[1]);
        let mut fates = Vec::new();
        for n in 0..2000 {
            fates.push(to.send(&Double(n)).expect("the queue should have capacity"));
            sleep(ms(7)).await;
            if n % 100 == 50 {
                world.network.reset_streams(addr(0), addr(1));
            }
        }
        for fate in fates {
            assert_eq!(timeout(WAIT_TIMEOUT, fate).await.expect("timed out"), Ok(()));
        }
        assert_eq!(*heard.borrow(), (0..2000).collect::<Vec<_>>());
        assert!(world.nodes[0].metrics().links_up >= 5, "{}", world.nodes[0].metrics().links_up);
    });
}

#[test]
fn silent_stream_times_out_alike_where_plain_streams_are_accepted_too() {
    paused(async {
        let tls = Authority::new().tls();
        tls.set_use(TlsUse::Preferred);
        let mut world = World::new(16, Config::lan());
        start(&mut world, &tls).await;
        let stranger = source(&world, "10.9.9.9:1").await;
        for said in [&b""[..], b"\xB1", b"\x16", b"\x16\x03\x01"] {
            let before = dropped(&world.nodes[0], "stream_timeout");
            let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
            stream.write_all(said).await.expect("the send should succeed");
            let mut answer = Vec::new();
            let ended = timeout(WAIT_TIMEOUT, stream.read_to_end(&mut answer)).await;
            ended.expect("the node should drop the stream").expect("the stream should close cleanly");
            assert!(answer.is_empty(), "{said:?}");
            assert_eq!(dropped(&world.nodes[0], "stream_timeout"), before + 1, "{said:?}");
        }
        // A stream that closes without data is treated as a port check.
        drop(stranger.dial(addr(0)).await.expect("the node should be listening"));
        sleep(WAIT_TIMEOUT).await;
        assert_eq!(dropped(&world.nodes[0], "truncated"), 0);
    });
}
