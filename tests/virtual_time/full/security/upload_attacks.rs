//! Malicious uploads by a member use little memory, time out, and do not block other uploads.

use actix_memberlist::PeerMessage;
use bytes::Bytes;
use memberlist_protocol::wire::message::{PayloadAddress, Receipt};
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::{ms, secs};
use tokio::time::{sleep, timeout};

use super::lying_peer::{Fetch, MIB, Store, begin, in_both, in_both_within, upload};
use super::streams::framed;

#[test]
fn malicious_uploads_use_bounded_memory_and_time() {
    in_both_within(6 * MIB, |mut scenario| async move {
        // Malformed heads.
        let address = codec::encode_address(&PayloadAddress::Direct {
            from: scenario.id.clone(),
            to: scenario.node_id(),
        });
        let broadcast = codec::encode_address(&PayloadAddress::Broadcast {
            origin: scenario.id.clone(),
            id: 1,
            kind: "".into(),
        });
        for (lie, bytes, reason) in [
            ("a length of 2^32 - 1", vec![0xff; 100], "too_long"),
            ("no KIND", framed(&address), "truncated"),
            ("a KIND that is cut", framed(&[&address[..], &[200, 1]].concat()), "truncated"),
            ("a KIND that is no text", framed(&[&address[..], &[2, 0xff, 0xff]].concat()), "name"),
            ("a broadcast", framed(&[&broadcast[..], &[1, 65]].concat()), "kind"),
            ("nothing", framed(&[]), "truncated"),
        ] {
            let line = scenario.open(StreamKind::Upload).await;
            scenario.assert_closed(line, lie, &bytes, reason).await;
        }
        // An upload without a handler, and one whose head cannot be decoded: the rest is not read.
        for (kind, reason, receipt) in [
            ("nobody/1", "no_handler", Receipt::NoHandler),
            (Store::KIND, "undecodable", Receipt::Undecodable),
        ] {
            let before = scenario.dropped(reason);
            let mut line = scenario.open(StreamKind::Upload).await;
            let first = upload(&scenario, kind, &Fetch(1_000_000));
            line.write(&first).await.unwrap();
            assert_eq!(line.frame().await.unwrap(), [codec::encode_receipt(receipt)]);
            line.end().await;
            assert!(
                line.write(&framed(&[7; 60_000]).repeat(4)).await.is_err(),
                "the node should not read the body"
            );
            assert_eq!(scenario.dropped(reason), before + 1);
        }
        scenario.quiet().await;
        // Malformed pieces.
        for (lie, bytes, reason) in [
            ("a piece of 2^32 - 1", vec![0xff; 100], "too_long"),
            ("a piece just too long", 65_537_u32.to_le_bytes().to_vec(), "too_long"),
        ] {
            let (mut line, receipt) = begin(&mut scenario, true).await;
            assert_eq!(receipt, Receipt::Taken);
            line.write(&framed(b"some")).await.unwrap();
            scenario.assert_closed(line, lie, &bytes, reason).await;
        }
        // An upload that stops within a piece. Between pieces, it cannot be told from a quiet source.
        let (line, _) = begin(&mut scenario, true).await;
        let took = scenario
            .assert_closed(line, "an upload that stops", &framed(b"some")[..6], "stream_timeout")
            .await;
        assert!(took <= secs(61), "{took:?}");
        sleep(ms(10)).await;
        assert_eq!(scenario.delivered(), ["cut"; 3], "each handler should see a truncated body");
        // An endless upload to a handler that does not read can fill only the window.
        let (mut line, _) = begin(&mut scenario, false).await;
        let mut written = 0;
        let piece = framed(&[7; 65_000]);
        while timeout(secs(1), line.write(&piece)).await.is_ok() {
            written += piece.len();
        }
        assert!(written < 600_000, "{written} bytes are in flight");
        scenario.serves().await;
        drop(line);
        sleep(secs(400)).await;
        scenario.quiet().await;
    });
}

#[test]
fn one_peer_does_not_take_all_of_a_handlers_uploads() {
    in_both(|mut scenario| async move {
        let mut lines = Vec::new();
        while let (line, Receipt::Taken) = begin(&mut scenario, true).await {
            lines.push(line);
        }
        assert_eq!(lines.len(), 64, "one peer should get half of a handler's upload capacity");
        let peer = scenario.world.nodes[1].peer(&scenario.node_id()).unwrap();
        let body = futures_util::stream::iter([Ok(Bytes::from_static(b"honest"))]);
        assert_eq!(peer.upload(&Store { read: true }, body).await, Ok(6));
    });
}
