//! TLS for streams: which nodes can join, how both sides report a refusal, and how a running cluster migrates
//! to TLS.

use std::io;
use std::time::Duration;

use actix_memberlist::discover::JoinError;
use actix_memberlist::network::memory::{Link, MemoryNetwork, Tap};
use actix_memberlist::tls::{TlsError, TlsUse};
use actix_memberlist::{Cluster, ClusterBuilder, Config, MemberState, StartError, Tls};
use bytes::Bytes;
use futures_util::Stream;
use memberlist_tests::certificates::{Authority, Certified, NAME};
use memberlist_tests::directory::Directory;
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::sealed_cluster::{key, rotate, with_key};
use super::streams::source;
use super::tls_cluster::{Double, Store, WAIT_TIMEOUT, cluster, dropped, peer, serve, start, tls_drops};

/// Returns a body of `chunks` chunks, in which every byte is 3.
fn upload_body(chunks: u64, chunk_len: usize) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let chunk = move |_| Ok(Bytes::from(vec![3; chunk_len]));
    futures_util::stream::iter((0..chunks).map(chunk))
}

#[test]
fn tls_cluster_works_and_sends_no_plaintext() {
    paused(async {
        let authority = Authority::new();
        let mut world = World::new(1, Config::lan());
        let tap = Tap::default();
        world.network.tap(tap.clone());
        for i in 0..3 {
            world.add(with_key(&world, i, 7).tls(authority.tls())).await;
        }
        world.meet().await;
        serve(&world.nodes[1]);
        let to = peer(&world.nodes[0], &world.nodes[1]);
        for n in 0..100 {
            assert_eq!(to.ask(&Double(n), WAIT_TIMEOUT).await, Ok(2 * n));
        }
        let uploaded = to.upload(&Store, upload_body(300, 64 << 10)).await;
        assert_eq!(uploaded, Ok((3 * 300 * (64 << 10), true)));
        to.send_bytes(vec![5; 5 << 20].into())
            .expect("the queue should have capacity")
            .await
            .expect_err("no handler for bytes is registered");
        // Long enough for periodic push/pull, and for idle links to close.
        sleep(secs(150)).await;
        for node in &world.nodes {
            assert_eq!(tls_drops(node), [], "{}", node.view().local().id);
            assert_eq!(dropped(node, "stream_broken"), 0);
        }
        let streams = tap.streams();
        assert!(streams.len() > 5, "{}", streams.len());
        for stream in streams {
            assert_eq!(
                (stream.of(true)[0], stream.of(false)[0]),
                (0x16, 0x16),
                "both sides should start with a TLS handshake"
            );
        }
        assert!(tap.datagrams().iter().all(|datagram| datagram.bytes[0] == 0xB1));
    });
}

/// A node whose certificate is not valid for the cluster.
struct Outsider {
    /// What is wrong with the certificate.
    case: &'static str,
    tls: Tls,
    rejected_by: Side,
}

/// The side that rejects the other side's certificate when an [`Outsider`] dials a member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Member,
    Outsider,
}

impl Side {
    /// Returns the reason under which this side counts the failed handshake.
    fn drop_reason(self, rejected_by: Self) -> &'static str {
        if self == rejected_by { "tls_certificate" } else { "tls_alert" }
    }
}

/// Returns an outsider for each kind of invalid certificate. The cluster trusts only the authority `ours`.
fn outsiders(ours: &Authority, theirs: &Authority) -> Vec<Outsider> {
    // Certificates outside their validity period.
    let trusting_ours = |certified: Certified| {
        certified.trusting(NAME, &[ours]).expect("only peers should reject the certificate")
    };
    let expired = trusting_ours(ours.expired());
    let not_yet_valid = trusting_ours(ours.early());

    // Certificates of another authority, and for another name.
    let foreign = theirs.sign(&[NAME], |_| ());
    let trusts_both = foreign.trusting(NAME, &[ours, theirs]).expect("valid if both authorities are trusted");
    let other_cluster = ours.sign(&["other.internal"], |_| ());
    let other_name = other_cluster.trusting("other.internal", &[ours]).expect("valid for its own name");

    // Custom rustls configurations, which bypass the node's check of its own certificate.
    let unchecked = |certified: &Certified| {
        let client = ours.client(Some(certified));
        Tls::with_configs(NAME, client, ours.server(certified)).expect("a valid name")
    };
    let server = ours.server(&ours.sign(&[NAME], |_| ()));
    let anonymous_client = Tls::with_configs(NAME, ours.client(None), server).expect("a valid name");

    let outsider = |case, tls, rejected_by| Outsider { case, tls, rejected_by };
    vec![
        outsider("expired", expired, Side::Member),
        outsider("early", not_yet_valid, Side::Member),
        outsider("of another authority, which trusts both", trusts_both, Side::Member),
        outsider("of another authority", theirs.tls(), Side::Outsider),
        outsider("of another cluster, which asks for less", unchecked(&other_cluster), Side::Member),
        outsider("of another cluster", other_name, Side::Outsider),
        outsider("for servers alone", unchecked(&ours.of_server()), Side::Member),
        outsider("none", anonymous_client, Side::Member),
    ]
}

#[test]
fn node_without_a_valid_certificate_is_refused_and_both_sides_log_why() {
    Log::of(|log| async move {
        let (ours, theirs) = (Authority::new(), Authority::new());
        let world = cluster(2, &ours, 2).await;
        world.all_serve().await;
        let before = world.nodes[0].view().rev();
        for (i, Outsider { case, tls, rejected_by }) in outsiders(&ours, &theirs).into_iter().enumerate() {
            let stranger = world.builder(i + 2).tls(tls).start().await.expect("the node should start");
            let member_reason = Side::Member.drop_reason(rejected_by);
            let drops_before = dropped(&world.nodes[0], member_reason);
            log.clear();

            let joined = stranger.join(&["10.0.0.1:7946"]).await;
            assert!(matches!(joined, Err(JoinError::Tls(at, _)) if at == addr(0)), "{case}: {joined:?}");
            println!("{case}: {}", joined.expect_err("the join should fail"));
            assert_eq!(tls_drops(&stranger), [(Side::Outsider.drop_reason(rejected_by), 1)], "{case}");
            let is_counted = |_: &World| dropped(&world.nodes[0], member_reason) == drops_before + 1;
            assert!(
                world.wait_until(WAIT_TIMEOUT, is_counted).await.is_some(),
                "{case}: {:?}",
                tls_drops(&world.nodes[0])
            );
            assert!(log.with("stream closed: ").len() <= 2, "{case}");

            stranger.shutdown().await;
            // Each kind of log line is limited to one per minute.
            sleep(secs(61)).await;
        }
        assert_eq!(world.nodes[0].view().rev(), before, "the view should be unchanged");
    });
}

#[test]
fn a_dialled_node_without_a_valid_certificate_learns_nothing() {
    paused(async {
        let (ours, theirs) = (Authority::new(), Authority::new());
        let world = cluster(3, &ours, 1).await;
        for (i, Outsider { case, tls, .. }) in outsiders(&ours, &theirs).into_iter().enumerate() {
            let stranger = world.builder(i + 2).tls(tls).start().await.expect("the node should start");
            let joined = world.nodes[0].join(&[&addr(i + 2).to_string()]).await;
            // These nodes have a valid server certificate, so only their outgoing connections are refused.
            if ["for servers alone", "none"].contains(&case) {
                assert!(joined.is_ok(), "{case}: {joined:?}");
            } else {
                assert!(matches!(joined, Err(JoinError::Tls(..))), "{case}: {joined:?}");
                assert_eq!(stranger.view().alive_count(), 1, "{case}");
            }
            stranger.shutdown().await;
        }
    });
}

#[test]
fn nodes_with_and_without_tls_do_not_meet_and_both_sides_log_why() {
    Log::of(|log| async move {
        let authority = Authority::new();
        for (i, keyed) in [(0, false), (2, true)] {
            let world = World::new(4, Config::lan());
            let with = |b: ClusterBuilder| if keyed { b.key(key(7)) } else { b };
            let tls =
                with(world.builder(i)).tls(authority.tls()).start().await.expect("the node should start");
            let plain = with(world.builder(i + 1)).start().await.expect("the node should start");
            log.clear();
            let joined = tls.join(&[&addr(i + 1).to_string()]).await;
            assert!(
                matches!(&joined, Err(JoinError::Tls(_, why)) if why.contains("does not use TLS, but")),
                "{joined:?}"
            );
            assert_eq!((tls_drops(&tls), tls_drops(&plain)), (vec![("no_tls", 1)], vec![("tls", 1)]));
            sleep(WAIT_TIMEOUT).await;
            assert_eq!(
                (log.with("does not use TLS, but").len(), log.with("unexpected TLS traffic").len()),
                (1, 1)
            );
            // The first log line is limited to one per minute.
            sleep(secs(61)).await;
            log.clear();
            let joined = plain.join(&[&addr(i).to_string()]).await;
            assert!(
                matches!(&joined, Err(JoinError::Tls(_, why)) if why.contains("the peer uses TLS")),
                "{joined:?}"
            );
            assert_eq!((tls_drops(&tls), tls_drops(&plain)), (vec![("no_tls", 2)], vec![("tls", 2)]));
            assert_eq!(log.with("does not use TLS, but").len(), 1);
            sleep(secs(61)).await;
            assert_eq!((tls.view().alive_count(), plain.view().alive_count()), (1, 1));
            tls.shutdown().await;
            plain.shutdown().await;
        }
    });
}

#[test]
fn a_peer_without_tls_gets_an_alert_however_much_it_sends_first() {
    paused(async {
        let world = cluster(14, &Authority::new(), 1).await;
        let stranger = source(&world, "10.9.9.9:1").await;
        let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
        stream.write_all(&[0xB1; 500_000]).await.expect("the send should succeed");
        let mut answer = Vec::new();
        timeout(WAIT_TIMEOUT, stream.read_to_end(&mut answer))
            .await
            .expect("timed out waiting for the end")
            .expect("the stream should close without a reset");
        assert!(matches!(answer[..], [0x15, 3, _, 0, 2, 2, _]), "{answer:02x?}");
        assert_eq!(tls_drops(&world.nodes[0]), [("no_tls", 1)]);
    });
}

#[test]
fn new_streams_use_replaced_certificates() {
    paused(async {
        let (old, new) = (Authority::new(), Authority::new());
        let tls: Vec<_> = (0..3).map(|_| old.tls()).collect();
        let mut world = World::new(10, Config::lan());
        for tls in &tls {
            start(&mut world, tls).await;
        }
        world.meet().await;
        serve(&world.nodes[1]);
        let ask =
            async |from: usize, n| peer(&world.nodes[from], &world.nodes[1]).ask(&Double(n), secs(5)).await;
        assert_eq!(ask(0, 1).await, Ok(2));
        // Replace a certificate before the peers trust the new authority. The open link is unaffected.
        tls[1].replace(&new.tls());
        assert_eq!(ask(0, 2).await, Ok(4));
        world.network.reset_streams(addr(0), addr(1));
        assert!(ask(0, 3).await.is_err());
        // The correct order: trust both authorities, replace all certificates, then trust only the new
        // authority.
        let of = |by: &Authority, trusted: &[&Authority]| {
            by.sign(&[NAME], |_| ()).trusting(NAME, trusted).expect("a valid certificate")
        };
        for (by, trusted) in [(&old, &[&old, &new][..]), (&new, &[&old, &new]), (&new, &[&new])] {
            for (i, tls) in tls.iter().enumerate() {
                tls.replace(&of(by, trusted));
                world.network.reset_streams(addr(0), addr(1));
                let answered = async { while ask(0, 3).await.is_err() {} };
                // Until the last node completes the first step, some nodes may not trust each other.
                if i == 2 || !std::ptr::eq(by, &old) {
                    timeout(WAIT_TIMEOUT, answered).await.expect("adjacent steps should be compatible");
                }
            }
        }
        let late = world.builder(3).tls(old.tls()).start().await.expect("the node should start");
        assert!(matches!(late.join(&["10.0.0.1:7946"]).await, Err(JoinError::Tls(..))));
        late.shutdown().await;
    });
}

#[test]
fn keys_change_over_tls_and_members_that_cannot_be_reached_are_reported() {
    paused(async {
        let (authority, other) = (Authority::new(), Authority::new());
        let mut world = World::new(12, Config::lan());
        let tls: Vec<_> = (0..3).map(|_| authority.tls()).collect();
        for (i, tls) in tls.iter().enumerate() {
            world.add(with_key(&world, i, 7).tls(tls.clone())).await;
        }
        world.meet().await;
        rotate(&world.nodes[0], 8, secs(30)).await.expect("all members should apply the change");
        tls[2].replace(&other.tls());
        let report =
            rotate(&world.nodes[0], 9, secs(30)).await.expect_err("one member is unreachable").to_string();
        assert!(report.contains("n002"), "{report}");
        assert!(dropped(&world.nodes[0], "tls_certificate") > 0);
    });
}

#[test]
fn pings_over_streams_are_answered_under_tls() {
    paused(async {
        let (authority, other) = (Authority::new(), Authority::new());
        let mut world = World::new(13, Config { push_pull_interval: Duration::ZERO, ..Config::lan() });
        let tls = authority.tls();
        start(&mut world, &tls).await;
        start(&mut world, &authority.tls()).await;
        world.join_to(1, 0).await;
        for (from, to) in [(0, 1), (1, 0)] {
            world.network.set_link(addr(from), addr(to), Link { loss: 1.0, ..Link::default() });
        }
        sleep(secs(120)).await;
        assert!(world.all_hold(0..2, 0, MemberState::Alive) && world.all_hold(0..2, 1, MemberState::Alive));
        assert_eq!(tls_drops(&world.nodes[0]), []);
        tls.replace(&other.tls());
        // Certificates are checked only on new connections.
        world.network.reset_streams(addr(0), addr(1));
        let counted = |w: &World| dropped(&w.nodes[0], "tls_certificate") > 0;
        assert!(world.wait_until(WAIT_TIMEOUT, counted).await.is_some(), "{:?}", tls_drops(&world.nodes[0]));
    });
}

/// Resets all connections between the first three nodes, and sends requests between each pair.
async fn assert_all_can_connect(world: &World, step: &str) {
    for (first, second) in [(0, 1), (0, 2), (1, 2)] {
        world.network.reset_streams(addr(first), addr(second));
    }

    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let receiver = peer(&world.nodes[from], &world.nodes[to]);
        let retry_until_answered = async { while receiver.ask(&Double(4), secs(5)).await != Ok(8) {} };
        let result = timeout(WAIT_TIMEOUT, retry_until_answered).await;
        assert!(result.is_ok(), "{step}: {from} cannot talk to {to}");
    }
}

#[test]
fn cluster_migrates_to_tls_in_three_steps_without_downtime() {
    paused(async {
        let authority = Authority::new();
        let mut world = World::cluster(15, Config::lan(), 3).await;
        for node in &world.nodes {
            serve(node);
        }
        let tls: Vec<_> = (0..3).map(|_| authority.tls()).collect();
        assert_eq!(tls[0].uses(), TlsUse::Required);
        for (i, tls) in tls.iter().enumerate() {
            tls.set_use(TlsUse::Allowed);
            world.nodes[i].shutdown().await;
            let (with, seed) = (tls.clone(), 1000 + i as u64);
            world.nodes[i] =
                world.builder(i).rng_seed(seed).tls(with).start().await.expect("the node should start");
            serve(&world.nodes[i]);
            world.nodes[i].join(&[&addr((i + 1) % 3).to_string()]).await.expect("the join should succeed");
            let all = |w: &World| {
                let runs: Vec<_> = w.nodes.iter().map(|node| node.view().local().id.clone()).collect();
                w.nodes.iter().all(|node| {
                    runs.iter().all(|id| node.peer(id).is_some() || node.view().local().id == *id)
                })
            };
            assert!(world.wait_until(WAIT_TIMEOUT * 3, all).await.is_some(), "{}", world.disagreements(3));
            assert_all_can_connect(&world, "heard").await;
        }
        let tap = Tap::default();
        for how in [TlsUse::Preferred, TlsUse::Required] {
            for (i, tls) in tls.iter().enumerate() {
                tls.set_use(how);
                // Replacing the certificates does not change the TLS mode.
                tls.replace(&authority.tls());
                assert_all_can_connect(&world, &format!("{how:?} at {i}")).await;
            }
            if how == TlsUse::Preferred {
                let plain = world.builder(3).start().await.expect("the node should start");
                assert!(plain.join(&["10.0.0.1:7946"]).await.is_ok());
                assert!(plain.leave(WAIT_TIMEOUT).await.is_ok());
                plain.shutdown().await;
                world.network.tap(tap.clone());
            }
        }
        let streams = tap.streams();
        assert!(streams.len() > 10 && streams.iter().all(|stream| stream.of(true)[0] == 0x16));
        let late = world.builder(4).start().await.expect("the node should start");
        assert!(matches!(late.join(&["10.0.0.1:7946"]).await, Err(JoinError::Tls(..))));
        for faults in world.nodes.iter().map(tls_drops) {
            assert!(faults.iter().all(|(reason, _)| ["no_tls", "tls_cut"].contains(reason)), "{faults:?}");
        }
    });
}

#[test]
fn tls_without_a_key_fails_to_start_off_loopback() {
    paused(async {
        let authority = Authority::new();
        let network = MemoryNetwork::new(1);
        let builder = || {
            let builder =
                Cluster::builder("a").bind_addr(addr(0)).network(network.clone()).tls(authority.tls());
            builder.arbiter(actix::Arbiter::current()).without_watchdog()
        };
        let Err(StartError::Config(error)) = builder().start().await else {
            panic!("the node should not start")
        };
        let text = error.to_string();
        assert!(text.contains("TLS protects only streams; datagrams require a key"), "{text}");
        builder().key(key(7)).start().await.expect("the node should start with a key").shutdown().await;
        builder()
            .plaintext()
            .start()
            .await
            .expect("the node should start if explicitly allowed")
            .shutdown()
            .await;
    });
}

#[test]
fn settings_that_peers_would_reject_fail_immediately() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let good = ours.sign(&[NAME], |_| ());
    for name in ["", "10.0.0.1", "a b", "-"] {
        assert!(matches!(good.trusting(name, &[&ours]), Err(TlsError::Name(n)) if n == name));
    }
    let none = Tls::mutual(NAME, vec![], good.key(), vec![ours.certificate()]);
    assert!(matches!(none, Err(TlsError::NoCertificate)));
    assert!(matches!(good.trusting(NAME, &[]), Err(TlsError::NoAuthority)));
    let broken = Tls::mutual(NAME, good.chain.clone(), good.key(), vec![vec![1, 2, 3].into()]);
    assert!(matches!(broken, Err(TlsError::Authority(_))));
    let other_key =
        Tls::mutual(NAME, good.chain.clone(), theirs.sign(&[NAME], |_| ()).key(), vec![ours.certificate()]);
    assert!(matches!(other_key, Err(TlsError::Key(_))), "{other_key:?}");
    for (who, useless) in [
        ("of another authority", theirs.sign(&[NAME], |_| ())),
        ("of another name", ours.sign(&["other.internal"], |_| ())),
        ("for servers alone", ours.of_server()),
    ] {
        let error = useless.trusting(NAME, &[&ours]).expect_err(who);
        assert!(matches!(error, TlsError::Own(_)), "{who}: {error}");
    }
    let tls = good.trusting(NAME, &[&ours]).expect("the settings should be valid");
    assert!(format!("{tls:?}").len() < 200, "{tls:?}");
}

#[test]
fn certificate_files_are_loaded_and_errors_are_explained() {
    let authority = Authority::new();
    let good = authority.sign(&[NAME], |_| ());
    let dir = Directory::new();
    let (certificate, key) = good.pem();
    let (own, private) = (dir.write("own.pem", certificate), dir.write("own.key", key));
    let trusted = dir.write("ca.pem", authority.pem());
    assert!(Tls::from_pem_files(NAME, &own, &private, &trusted).is_ok());
    let read = Tls::from_pem_files(NAME, dir.file("none"), &private, &trusted);
    assert!(matches!(&read, Err(TlsError::Read(path, _)) if path.ends_with("none")), "{read:?}");
    let read = Tls::from_pem_files(NAME, &own, &own, &trusted);
    assert!(matches!(&read, Err(TlsError::Pem(path, _)) if path.ends_with("own.pem")), "{read:?}");
    let broken = dir.write("broken.pem", "-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n");
    let read = Tls::from_pem_files(NAME, &own, &private, &broken);
    assert!(matches!(&read, Err(TlsError::Pem(..))), "{read:?}");
    let read = Tls::from_pem_files(NAME, &own, &private, dir.write("empty.pem", ""));
    assert!(matches!(&read, Err(TlsError::NoAuthority)), "{read:?}");
}
