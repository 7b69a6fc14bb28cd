//! Malicious uploads by a member use little memory, time out, and do not block other uploads.

use actix_memberlist::PeerMessage;
use bytes::Bytes;
use memberlist_protocol::wire::message::{PayloadAddress, Receipt};
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::{ms, secs};
use tokio::time::{sleep, timeout};

use super::lying_peer::{
    AttackScenario, Fetch, HAS_SCHEMA, MIB, Store, begin, in_both, in_both_within, upload,
};
use super::streams::framed;

/// The attacks run against the same node, so that the memory limit also covers what they leave behind.
#[test]
fn malicious_uploads_use_bounded_memory_and_time() {
    in_both_within(6 * MIB, |mut scenario| async move {
        send_malformed_heads(&mut scenario).await;
        send_uploads_that_are_refused(&mut scenario).await;
        scenario.quiet().await;

        send_oversized_pieces(&mut scenario).await;
        stall_within_a_piece(&mut scenario).await;
        sleep(ms(10)).await;
        assert_eq!(scenario.delivered(), ["cut"; 3], "each handler should see a truncated body");

        flood_a_handler_that_does_not_read(&mut scenario).await;
        sleep(secs(400)).await;
        scenario.quiet().await;
    });
}

#[test]
fn upload_with_an_unreadable_schema_is_refused() {
    in_both(|mut scenario| async move {
        let mut first = upload(&scenario, Store::KIND, &Store { read: true });
        *first.last_mut().unwrap() = u8::MAX;

        let mut line = scenario.open(StreamKind::Upload).await;
        line.write(&first).await.unwrap();
        assert_eq!(line.frame().await.unwrap(), [codec::encode_receipt(Receipt::Undecodable)]);
    });
}

/// The node closes an upload whose first frame is malformed.
async fn send_malformed_heads(scenario: &mut AttackScenario) {
    let address =
        codec::encode_address(&PayloadAddress::Direct { from: scenario.id.clone(), to: scenario.node_id() });
    let broadcast = codec::encode_address(&PayloadAddress::Broadcast {
        origin: scenario.id.clone(),
        id: 1,
        kind: "".into(),
    });

    for (case, bytes, reason) in [
        ("a length of 2^32 - 1", vec![0xff; 100], "too_long"),
        ("no KIND", framed(&address), "truncated"),
        ("a KIND that is cut", framed(&[&address[..], &[200, 1]].concat()), "truncated"),
        ("a KIND that is no text", framed(&[&address[..], &[2 | HAS_SCHEMA, 0xff, 0xff]].concat()), "name"),
        ("no schema", framed(&[&address[..], &[1, 65]].concat()), "flags"),
        ("a broadcast", framed(&[&broadcast[..], &[1, 65]].concat()), "kind"),
        ("nothing", framed(&[]), "truncated"),
    ] {
        let line = scenario.open(StreamKind::Upload).await;
        scenario.assert_closed(line, case, &bytes, reason).await;
    }
}

/// The node does not read the body of an upload that has no handler, or whose head cannot be decoded.
async fn send_uploads_that_are_refused(scenario: &mut AttackScenario) {
    for (kind, reason, receipt) in
        [("nobody/1", "no_handler", Receipt::NoHandler), (Store::KIND, "undecodable", Receipt::Undecodable)]
    {
        let drops_before = scenario.dropped(reason);
        let mut line = scenario.open(StreamKind::Upload).await;
        let head = upload(scenario, kind, &Fetch(1_000_000));
        line.write(&head).await.unwrap();
        assert_eq!(line.frame().await.unwrap(), [codec::encode_receipt(receipt)]);
        line.end().await;

        let written = line.write(&framed(&[7; 60_000]).repeat(4)).await;
        assert!(written.is_err(), "the node should not read the body");
        assert_eq!(scenario.dropped(reason), drops_before + 1);
    }
}

/// The node closes an accepted upload when a piece of its body declares an excessive length.
async fn send_oversized_pieces(scenario: &mut AttackScenario) {
    for (case, bytes) in [
        ("a piece of 2^32 - 1", vec![0xff; 100]),
        ("a piece just too long", 65_537_u32.to_le_bytes().to_vec()),
    ] {
        let (mut line, receipt) = begin(scenario, true).await;
        assert_eq!(receipt, Receipt::Taken);
        line.write(&framed(b"some")).await.unwrap();
        scenario.assert_closed(line, case, &bytes, "too_long").await;
    }
}

/// An upload that stalls within a piece times out. Between pieces, the node cannot distinguish a stalled upload
/// from an idle source.
async fn stall_within_a_piece(scenario: &mut AttackScenario) {
    let (line, _) = begin(scenario, true).await;
    let partial_piece = &framed(b"some")[..6];
    let elapsed = scenario.assert_closed(line, "an upload that stops", partial_piece, "stream_timeout").await;
    assert!(elapsed <= secs(61), "{elapsed:?}");
}

/// An endless upload to a handler that does not read can fill only the window.
async fn flood_a_handler_that_does_not_read(scenario: &mut AttackScenario) {
    let handler_reads = false;
    let (mut line, _) = begin(scenario, handler_reads).await;

    let piece = framed(&[7; 65_000]);
    let mut written = 0;
    while timeout(secs(1), line.write(&piece)).await.is_ok() {
        written += piece.len();
    }
    assert!(written < 600_000, "{written} bytes are in flight");

    // The honest peer is served while the upload is still open.
    scenario.serves().await;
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
