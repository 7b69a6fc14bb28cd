//! Attacks by a member that accepts a link: invalid acknowledgements and responses complete no message, and
//! close the connection.

use actix_memberlist::discover::Refusal;
use actix_memberlist::{AskError, Cause, NotSent, SendError};
use bytes::Bytes;
use memberlist_protocol::link::Lane;
use memberlist_protocol::wire::link::{AnswerKind, Frame};
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::{link as frames, native as codec};
use memberlist_tests::{ms, secs};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, timeout};

use super::lying_peer::{
    Fetch, MIB, Note, Plant, Tree, WAIT_TIMEOUT, encode_frame, encode_welcome, in_both, in_both_within, note,
    payload, received, welcome_to,
};
use super::streams::framed;

fn ack(next: u64, refused: &[u8]) -> Vec<u8> {
    encode_frame(&Frame::Ack { lane: Lane::Ordered, next, refused }, b"")
}

fn answer(number: u64, lane: Lane, question: u64, payload: &[u8]) -> Vec<u8> {
    encode_frame(&Frame::Answer { number, lane, question, how: AnswerKind::Reply, payload: &[] }, payload)
}

/// Returns frames that a dialled peer must not send, each with its drop reason. They assume that a message
/// and a request were sent as numbers 0 and 1 of the ordered lane.
fn denials() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let how = {
        let mut bytes = answer(0, Lane::Ordered, 1, b"");
        *bytes.last_mut().unwrap() = 9;
        bytes
    };
    vec![
        ("an ack of what was never sent", ack(3, &[]), "stream_refused"),
        ("an ack of everything", ack(u64::MAX, &[]), "stream_refused"),
        (
            "an ack of another lane",
            encode_frame(&Frame::Ack { lane: Lane::Urgent, next: 1, refused: &[] }, b""),
            "stream_refused",
        ),
        (
            "an ack of the bulk lane",
            encode_frame(&Frame::Ack { lane: Lane::Bulk, next: 0, refused: &[] }, b""),
            "kind",
        ),
        ("half a receipt", ack(1, &[0, 0, 0]), "malformed"),
        ("an unknown receipt", ack(1, &[0, 0, 0, 0, 0, 0, 0, 0, 99]), "kind"),
        ("an answer with a far number", answer(7, Lane::Ordered, 1, b"\0"), "stream_refused"),
        ("an answer with the last number", answer(u64::MAX, Lane::Ordered, 1, b"\0"), "stream_refused"),
        ("an answer to what was never asked", answer(0, Lane::Ordered, 2, b"\0"), "stream_refused"),
        ("an answer of another lane", answer(0, Lane::Urgent, 1, b"\0"), "stream_refused"),
        ("an answer of an unknown sort", how, "kind"),
        ("a message, the wrong way round", note(0, 1), "kind"),
        ("a ping, the wrong way round", encode_frame(&Frame::Ping(1), b""), "kind"),
        ("answers that have arrived", encode_frame(&Frame::Answered(0), b""), "kind"),
        ("a length of 2^32 - 1", [&u32::MAX.to_le_bytes()[..], &[1; 100]].concat(), "too_long"),
        ("a long ack", framed(&[&[16, 1][..], &[0; 8], &[0; 300_000]].concat()), "too_long"),
        ("a long answer to what was never asked", answer(0, Lane::Bulk, 5, &[7; 2 << 20]), "stream_refused"),
        ("an unknown frame", framed(&[99]), "kind"),
        ("nothing", framed(&[]), "empty"),
    ]
}

#[test]
fn invalid_responses_complete_no_message_and_close_the_connection() {
    in_both_within(12 * MIB, |mut scenario| async move {
        scenario.serves().await;
        for (lie, bytes, reason) in denials() {
            let peer = scenario.peer();
            let told = peer.send(&Note(1)).expect("the queue should have capacity");
            let asked = peer.ask(&Fetch(1), secs(200));
            let lying = async {
                let (mut line, hello) = scenario.welcome().await;
                assert_eq!(hello.lanes[1].first, hello.lanes[1].next);
                // Read the ping, the note and the request.
                let at = hello.lanes[1].next;
                assert_eq!(at, 0);
                for _ in 0..3 {
                    line.frame().await.unwrap();
                }
                let took = scenario.assert_closed(line, lie, &bytes, reason).await;
                assert!(took <= secs(1), "{lie}: {took:?}");
                assert_eq!(peer.status().queued, 2, "{lie} should complete no message");
                // The node redials, and the peer has forgotten the link, so the outcome of the messages is
                // unknown.
                let (mut line, _) = scenario.accept_hello().await;
                line.write(&encode_welcome(vec![received(Some(0)), received(None)])).await.unwrap();
                sleep(ms(100)).await;
            };
            let (told, asked, ()) = tokio::join!(told, asked, lying);
            let doubt = NotSent::Unknown(Cause::LinkLost);
            assert_eq!((told, asked), (Err(doubt), Err(AskError::NotSent(doubt))), "{lie}");
            // Use a new instance for the next case, so that it gets a new link.
            scenario.rejoin_as_new_instance().await;
            scenario.assert_unharmed().await;
        }
    });
}

#[test]
fn duplicate_responses_complete_each_message_once() {
    in_both(|mut scenario| async move {
        let peer = scenario.peer();
        let (note, asked) = (peer.send(&Note(1)).unwrap(), peer.ask(&Fetch(1), WAIT_TIMEOUT));
        let lying = async {
            let (mut line, _) = scenario.welcome().await;
            let busy = [0, 0, 0, 0, 0, 0, 0, 0, codec::encode_receipt(Receipt::Busy)];
            sleep(ms(10)).await;
            // The peer acknowledges the message, then reports it as refused several times, and sends an
            // unsolicited pong.
            for bytes in [ack(1, &[]), ack(1, &busy), ack(1, &[]), encode_frame(&Frame::Pong(7), b"")] {
                line.write(&bytes).await.unwrap();
            }
            // The request is acknowledged, and answered twice with one number and once more with the next.
            let before = scenario.dropped("answer_unheard");
            line.write(&ack(2, &[])).await.unwrap();
            for (number, text) in [(0, "one"), (0, "two"), (1, "three")] {
                let bytes = payload(&Some(Bytes::from(text)));
                line.write(&answer(number, Lane::Ordered, 1, &bytes)).await.unwrap();
            }
            // The peer also responds to a message that was not a request.
            line.write(&answer(2, Lane::Ordered, 0, b"four")).await.unwrap();
            sleep(ms(100)).await;
            assert_eq!(scenario.dropped("answer_unheard"), before + 3);
            // An acknowledgement that goes backwards is an error.
            let before = scenario.dropped("stream_refused");
            line.write(&ack(1, &[])).await.unwrap();
            line.end().await;
            assert_eq!(scenario.dropped("stream_refused"), before + 1);
        };
        let (note, asked, ()) = tokio::join!(note, asked, lying);
        assert_eq!((note, asked), (Ok(()), Ok(Some(Bytes::from_static(b"one")))));
        let status = peer.status();
        assert_eq!((status.queued, status.sent, status.dropped), (0, 2, 0));
        scenario.assert_unharmed().await;
    });
}

#[test]
fn malformed_welcomes_are_refused_and_complete_no_message() {
    in_both(|mut scenario| async move {
        let welcome = |next: &[u64]| encode_welcome(next.iter().map(|next| received(Some(*next))).collect());
        let lies = [
            ("no lanes", welcome(&[]), "stream_refused"),
            ("a lane too few", welcome(&[0]), "stream_refused"),
            ("a lane too many", welcome(&[0, 0, 0]), "stream_refused"),
            ("more than was sent", welcome(&[0, 1]), "stream_refused"),
            ("all there is", welcome(&[0, u64::MAX]), "stream_refused"),
            ("no welcome", framed(b"\xff\xff\xff"), "malformed"),
            ("nothing", framed(b""), "truncated"),
            (
                "something behind",
                framed(&[&codec::encode_welcome(&Err(Refusal::NotMe))[..], b"x"].concat()),
                "trailing",
            ),
            ("a length near 2^32", vec![0xf0, 0xff, 0xff, 0xff], "too_long"),
            ("a welcome of a MiB", (1_u32 << 20).to_le_bytes().to_vec(), "too_long"),
            ("a refusal", framed(&codec::encode_welcome(&Err(Refusal::Stranger))), "stream_refused"),
            ("silence", Vec::new(), "stream_timeout"),
        ];
        for (lie, bytes, reason) in lies {
            let peer = scenario.peer();
            let told = peer.send(&Note(1)).unwrap();
            let lying = async {
                let (line, _) = scenario.accept_hello().await;
                let took = scenario.assert_closed(line, lie, &bytes, reason).await;
                assert!(took <= WAIT_TIMEOUT, "{lie}: {took:?}");
                assert_eq!(peer.status().queued, 1, "{lie}");
                // The next connection is valid.
                let (mut line, _) = scenario.welcome().await;
                sleep(ms(10)).await;
                line.write(&ack(1, &[])).await.unwrap();
                sleep(ms(10)).await;
            };
            let (told, ()) = tokio::join!(told, lying);
            assert_eq!(told, Ok(()), "{lie}");
            scenario.rejoin_as_new_instance().await;
        }
        scenario.assert_unharmed().await;
    });
}

#[test]
fn large_responses_are_buffered_only_while_awaited() {
    const LONG: usize = 12 << 20;
    in_both_within(5 * MIB, |mut scenario| async move {
        let peer = scenario.peer();
        let asked = peer.ask(&Fetch(1), secs(1));
        let lying = async {
            let (mut line, _) = scenario.welcome().await;
            // The node would replace a silent connection.
            for _ in 0..7 {
                sleep(secs(1)).await;
                line.write(&encode_frame(&Frame::Pong(1), b"")).await.unwrap();
            }
            // The request has timed out. The late response is still valid, and the connection stays open.
            for number in 0..3 {
                let (lane, how) = (Lane::Ordered, AnswerKind::Reply);
                let head = Frame::Answer { number, lane, question: 0, how, payload: &[] };
                let mut bytes = Vec::new();
                frames::begin(&head, LONG, &mut bytes);
                line.write(&bytes).await.unwrap();
                for _ in 0..LONG / 65_536 {
                    line.write(&[7; 65_536]).await.unwrap();
                }
            }
            sleep(ms(100)).await;
            line
        };
        let (asked, line) = tokio::join!(asked, lying);
        assert_eq!(asked, Err(AskError::Timeout));
        assert_eq!(scenario.dropped("answer_unheard"), 3);
        assert!(peer.status().active_since.is_some(), "the connection should stay open");
        drop(line);
        scenario.assert_unharmed().await;
    });
}

#[test]
fn dialled_peer_that_reads_nothing_fills_only_its_own_queue() {
    for manner in ["never reads", "reads a byte a second", "sends pongs for ever"] {
        println!("{manner}");
        in_both_within(8 * MIB, |mut scenario| async move {
            let peer = scenario.peer();
            let large = Plant(Tree::Text("x".repeat(10_000), Vec::new()));
            let lying = async {
                loop {
                    let (mut line, hello) = scenario.accept_hello().await;
                    let _ = line.write(&welcome_to(&hello)).await;
                    let start = Instant::now();
                    // The node closes the connection and redials for as long as messages are pending.
                    while manner == "sends pongs for ever" || start.elapsed() < secs(70) {
                        sleep(secs(1)).await;
                        let mut byte = [0];
                        let broken = match manner {
                            "reads a byte a second" => line.stream.read(&mut byte).await.is_err(),
                            "sends pongs for ever" => {
                                line.write(&encode_frame(&Frame::Pong(1), b"")).await.is_err()
                            }
                            _ => false,
                        };
                        if broken {
                            break;
                        }
                    }
                }
            };
            let sending = async {
                let (start, mut told, mut full) = (Instant::now(), Vec::new(), 0);
                while start.elapsed() < secs(90) {
                    match peer.send(&large) {
                        Ok(sent) => told.push(sent),
                        Err(error) => {
                            assert_eq!(error, SendError::Full);
                            full += 1;
                            sleep(ms(500)).await;
                        }
                    }
                    let status = peer.status();
                    assert!(status.queued_bytes <= 1 << 20, "{status:?}");
                }
                assert!(full > 100, "the queue was full {full} times");
                let within = timeout(secs(90), futures_util::future::join_all(told));
                for outcome in within.await.expect("each message should have an outcome") {
                    assert!(matches!(outcome, Err(NotSent::Unknown(_) | NotSent::Never(_))), "{outcome:?}");
                }
            };
            tokio::select! {
                () = lying => {}
                () = sending => {}
            }
            scenario.assert_unharmed().await;
        });
    }
}
