//! Attacks by a member that dials a link. The tests check that memory is bounded, drops are counted, invalid
//! input reaches no handler, connections close when required, no actor panics, and an honest peer is still
//! served.

use std::ops::Range;
use std::time::{Duration, Instant as StdInstant};

use actix::Actor;
use actix_memberlist::discover::Refusal;
use actix_memberlist::member_info::Evidence;
use actix_memberlist::network::memory::Link;
use actix_memberlist::{Cluster, Config, MemberState, NodeId, PeerMessage};
use allocation_counter::measure;
use memberlist_protocol::link::{Carrier, Hello, Lane, Limits, SentRange};
use memberlist_protocol::membership::Member;
use memberlist_protocol::wire::link::{AnswerKind, DeliveryMode, FlowControl, Frame, TypeFrame};
use memberlist_protocol::wire::message::{Alive, Dead, Message as WireMessage, Receipt};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{link as frames, native as codec};
use memberlist_tests::log::Log;
use memberlist_tests::malformed::packet;
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::lying_peer::{
    AttackScenario, Fetch, MIB, Note, Plant, RUN, TestHandler, Tree, WAIT_TIMEOUT, encode_frame, hello,
    in_both, in_both_within, message, note, payload, tell,
};
use super::streams::framed;

/// Returns frames that are invalid on the main connection, each with its drop reason.
fn nonsense(id: &NodeId, there: &NodeId) -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let message = note(0, 1);
    let corrupted = |at: usize, byte: u8| {
        let mut corrupted = message.clone();
        corrupted[at] = byte;
        corrupted
    };
    let hello = hello(id.clone(), there.clone(), Carrier::Main, 9);
    let ack = Frame::Ack { lane: Lane::Ordered, next: 1, refused: &[] };
    let answer =
        Frame::Answer { number: 0, lane: Lane::Ordered, question: 0, how: AnswerKind::Reply, payload: &[] };
    let mut pause = Vec::new();
    FlowControl::Pause(Note::KIND).write(&mut pause);
    let mut served = Vec::new();
    TypeFrame::Served(Note::KIND, b"").write(&mut served);
    let above = Limits::of(&Config::lan()).ordered + frames::MAX_AROUND as u32 + 1;
    vec![
        ("a length of 2^32 - 1", [&u32::MAX.to_le_bytes()[..], &[1; 100]].concat(), "too_long"),
        ("a length just above the limit", [&above.to_le_bytes()[..], &[1; 100]].concat(), "too_long"),
        ("a frame of nothing", framed(&[]), "empty"),
        ("an unknown frame", framed(&[99, 1, 2, 3]), "kind"),
        ("a second hello", framed(&codec::encode_hello(&hello)), "trailing"),
        ("an ack, the wrong way round", encode_frame(&ack, b""), "kind"),
        ("an answer, the wrong way round", encode_frame(&answer, b"x"), "kind"),
        ("a pause, the wrong way round", pause, "kind"),
        ("a type that is served, the wrong way round", served, "kind"),
        ("a pong, the wrong way round", encode_frame(&Frame::Pong(1), b""), "kind"),
        ("answers that were never given", encode_frame(&Frame::Answered(5), b""), "stream_refused"),
        ("answers without number", encode_frame(&Frame::Answered(u64::MAX), b""), "stream_refused"),
        ("a number that jumps", note(1, 1), "replayed"),
        ("a number that jumps far", note(1 << 40, 1), "replayed"),
        ("the last number there is", note(u64::MAX, 1), "replayed"),
        ("a bulk message on the main connection", tell(Lane::Bulk, 0, "note/1", b"\x01"), "replayed"),
        ("an unknown lane", corrupted(5, 9), "kind"),
        ("a KIND that is too long", corrupted(14, 255), "kind"),
        ("a KIND that is no text", corrupted(15, 0xff), "name"),
        ("a number that is cut", framed(&message[4..10]), "truncated"),
        ("a question without its time", framed(&[&[7, 1][..], &[0; 9], &[1, 2]].concat()), "truncated"),
    ]
}

#[test]
fn malformed_frame_closes_only_its_connection() {
    in_both(|mut scenario| async move {
        scenario.serves().await;
        for (lie, bytes, reason) in nonsense(&scenario.id, &scenario.node_id()) {
            let line = scenario.link(Carrier::Main).await;
            // A valid message follows, which would be accepted without the malformed frame.
            let took = scenario.assert_closed(line, lie, &[bytes, note(0, 1)].concat(), reason).await;
            assert!(took <= secs(2), "{lie}: {took:?}");
            assert_eq!(scenario.delivered(), [""; 0], "{lie}");
            scenario.quiet().await;
        }
        // A frame that is truncated by the end of the connection.
        let before = scenario.dropped("truncated");
        let mut line = scenario.link(Carrier::Main).await;
        line.write(&note(0, 1)[..9]).await.unwrap();
        line.stream.shutdown().await.unwrap();
        line.end().await;
        assert_eq!((scenario.dropped("truncated"), scenario.delivered().len()), (before + 1, 0));
        scenario.quiet().await;
    });
}

#[test]
fn invalid_messages_are_refused_individually_and_duplicates_are_dropped() {
    in_both(|mut scenario| async move {
        let mut line = scenario.link(Carrier::Main).await;
        let lies = [
            (note(0, 1), None),
            (tell(Lane::Ordered, 1, "nobody/1", b"x"), Some("no_handler")),
            (tell(Lane::Ordered, 2, Note::KIND, b"\xff\xff"), Some("undecodable")),
            (message(Lane::Ordered, 3, DeliveryMode::Broadcast, "", b"x"), Some("undecodable")),
            // Replay messages that were already received.
            (note(0, 1), Some("replayed")),
            (note(0, 2), Some("replayed")),
            (tell(Lane::Ordered, 2, Note::KIND, &payload(&Note(3))), Some("replayed")),
            (note(4, 4), None),
        ];
        for (bytes, reason) in lies {
            let before = reason.map(|reason| scenario.dropped(reason));
            line.write(&bytes).await.unwrap();
            sleep(ms(50)).await;
            assert_eq!(reason.map(|reason| scenario.dropped(reason)), before.map(|n| n + 1), "{reason:?}");
        }
        assert_eq!(scenario.delivered(), ["note 1", "note 4"]);
        // Each refused message is reported once.
        let mut refused = Vec::new();
        while refused.len() < 3 {
            if let Frame::Ack { refused: some, .. } = frames::read(&line.frame().await.unwrap()).unwrap() {
                refused.extend(frames::refused(some).unwrap());
            }
        }
        let undecodable = Receipt::Undecodable;
        assert_eq!(refused, [(1, Receipt::NoHandler), (2, undecodable), (3, undecodable)]);
        drop(line);
        scenario.quiet().await;
    });
}

#[test]
fn malformed_hellos_are_refused_with_the_reason() {
    in_both(|mut scenario| async move {
        // A connection that is open already.
        let mut first_line = scenario.link(Carrier::Main).await;
        first_line.write(&note(0, 1)).await.unwrap();
        let first = scenario.connection;
        let good = scenario.hello(Carrier::Main);
        let with = |change: &dyn Fn(&mut Hello)| {
            let mut hello = good.clone();
            change(&mut hello);
            hello
        };
        let there = scenario.node_id();
        let last = SentRange { first: u64::MAX, next: u64::MAX };
        let ones = SentRange { first: 2, next: 1 };
        let lies = [
            ("for another node", with(&|h| h.to = NodeId::new("n001", h.to.run())), Refusal::NotMe),
            ("for another run", with(&|h| h.to = NodeId::new("n000", 1)), Refusal::NotMe),
            ("of nobody", with(&|h| h.from = NodeId::new("nobody", RUN)), Refusal::Stranger),
            ("of another run", with(&|h| h.from = NodeId::new("liar", RUN + 1)), Refusal::Stranger),
            ("of the node itself", with(&|h| h.from = there.clone()), Refusal::Stranger),
            ("of an earlier link", with(&|h| h.link = first - 1), Refusal::Overtaken),
            (
                "of the same connection",
                with(&|h| (h.link, h.connection) = (first, first)),
                Refusal::Overtaken,
            ),
            ("with a lane too few", with(&|h| h.lanes.truncate(1)), Refusal::Overtaken),
            ("with a lane too many", with(&|h| h.lanes.push(h.lanes[0])), Refusal::Overtaken),
            ("that has more than it sent", with(&|h| h.lanes[0] = ones), Refusal::Overtaken),
            ("at the end of all numbers", with(&|h| h.lanes[1] = last), Refusal::Overtaken),
            ("with all answers", with(&|h| h.answers = u64::MAX), Refusal::Overtaken),
        ];
        for (lie, hello, why) in lies {
            // A ping keeps the first connection open.
            first_line.write(&encode_frame(&Frame::Ping(1), b"")).await.unwrap();
            let before = (scenario.dropped("refused_other"), scenario.refused.borrow().len());
            let (mut line, answer) = scenario.greet(&hello).await;
            assert_eq!(answer, Err(why.clone()), "a hello {lie}");
            line.end().await;
            sleep(ms(50)).await;
            assert_eq!(scenario.dropped("refused_other"), before.0 + 1, "a hello {lie}");
            let told = scenario.refused.borrow()[before.1..].to_vec();
            assert_eq!(told, [(hello.from.name().to_owned(), why)], "a hello {lie}");
            scenario.assert_unharmed().await;
        }
        // Frames that are not a hello.
        let long = framed(&[1; 1025]);
        let lanes: Vec<u8> = [&codec::encode_hello(&good)[..], b"x"].concat();
        let many = {
            let mut bytes = codec::encode_hello(&with(&|h| h.longest_answer = 0));
            // The lane count precedes two lanes and two answer counters.
            let at = bytes.len() - 1 - 1 - 4 - 1;
            bytes.splice(at..at + 1, [253, 255, 255, 255, 255, 255, 255, 255, 255]);
            bytes
        };
        for (lie, bytes, reason) in [
            ("one that is too long", long, "too_long"),
            ("one with something behind", framed(&lanes), "trailing"),
            ("one with lanes without end", framed(&many), "claim"),
            ("an empty one", framed(&[]), "truncated"),
        ] {
            let line = scenario.open(StreamKind::Link).await;
            scenario.assert_closed(line, lie, &bytes, reason).await;
        }
        // The original connection is unaffected.
        first_line.write(&note(1, 2)).await.unwrap();
        sleep(ms(50)).await;
        assert_eq!(scenario.delivered(), ["note 1", "note 2"]);
    });
}

#[test]
fn link_cannot_start_with_sequence_numbers_near_overflow() {
    in_both(|mut scenario| async move {
        for carrier in Carrier::ALL {
            for number in [u64::MAX, u64::MAX - 1, 1 << 63] {
                let mut hello = scenario.hello(carrier);
                hello.lanes.fill(SentRange { first: number, next: number });
                let (mut line, answer) = scenario.greet(&hello).await;
                assert_eq!(answer, Err(Refusal::Overtaken), "{number}");
                let lane = carrier.lanes()[carrier.lanes().len() - 1];
                let _ = line.write(&tell(lane, number, Note::KIND, &payload(&Note(1)))).await;
                line.end().await;
            }
        }
        assert!(scenario.delivered().is_empty());
        scenario.quiet().await;
    });
}

#[test]
fn a_million_messages_of_unknown_kinds_only_increment_a_counter() {
    const MESSAGES: u64 = 1_000_000;
    for sealed in [false, true] {
        let memory = measure(|| {
            Log::of(|log| async move {
                let mut scenario = AttackScenario::new(sealed).await;
                let mut line = scenario.link(Carrier::Main).await;
                let mut some = [0; 30_000];
                for first in (0..MESSAGES).step_by(1000) {
                    line.write(&unknown(first..first + 1000)).await.unwrap();
                    let moment = Duration::from_micros(10);
                    while matches!(timeout(moment, line.stream.read(&mut some)).await, Ok(Ok(1..))) {}
                    if first % 250_000 == 0 {
                        scenario.serves().await;
                    }
                }
                let all = |_: &World| scenario.dropped("no_handler") == MESSAGES;
                scenario.world.wait_until(WAIT_TIMEOUT, all).await.expect("each drop should be counted");
                assert!(scenario.delivered().is_empty());
                assert!(log.lines().len() <= 20, "{} lines: {:?}", log.lines().len(), log.lines());
                drop(line);
                scenario.quiet().await;
            })
        });
        assert!(memory.bytes_max <= 4 * MIB, "sealed {sealed}: {memory:?}");
    }
}

/// Returns consecutive messages of kinds that have no handler.
fn unknown(numbers: Range<u64>) -> Vec<u8> {
    numbers.flat_map(|number| tell(Lane::Ordered, number, &format!("nobody/{number}"), b"")).collect()
}

#[test]
fn peer_that_does_not_read_responses_gets_backpressure() {
    in_both_within(4 * MIB, |mut scenario| async move {
        let mut line = scenario.link(Carrier::Main).await;
        let before = scenario.dropped("stream_timeout");
        let start = Instant::now();
        let mut number = 0;
        while line.write(&unknown(number..number + 100)).await.is_ok() {
            number += 100;
            assert!(start.elapsed() < secs(60), "{number} messages");
        }
        let refused = scenario.dropped("no_handler");
        // Unread refusals are queued on the connection, in flight, or stored for later.
        assert!((10_000..60_000).contains(&refused), "{refused} of {number} messages");
        assert_eq!(scenario.dropped("stream_timeout"), before + 1);
        scenario.quiet().await;
    });
}

#[test]
fn payloads_with_excessive_nesting_or_lengths_are_refused() {
    let deep = |level: &[u8], n: usize| level.repeat(n);
    let huge = [253, 255, 255, 255, 255, 255, 255, 255, 255];
    let lies: Vec<(&str, Vec<u8>)> = vec![
        ("branches in branches", deep(&[1, 1], 30_000)),
        ("options in options", deep(&[2, 1], 30_000)),
        ("half a million levels", deep(&[2, 1], 500_000)),
        ("a list of nothing without end", [&[0][..], &huge].concat()),
        ("branches without end", [&[1][..], &huge].concat()),
        ("a text without end", [&[3][..], &huge].concat()),
        ("numbers without end", [&[3, 0][..], &huge].concat()),
        ("numbers that are not there", [&[3, 0, 252][..], &u32::MAX.to_le_bytes()].concat()),
        ("an unknown variant", vec![9]),
        ("something behind the end", vec![0, 0, 0]),
    ];
    in_both_within(16 * MIB, |mut scenario| {
        let lies = lies.clone();
        async move {
            for (n, (lie, bytes)) in lies.iter().enumerate() {
                let before = scenario.dropped("undecodable");
                let (carrier, lane) = match bytes.len() {
                    ..=65_536 => (Carrier::Main, Lane::Ordered),
                    _ => (Carrier::Bulk, Lane::Bulk),
                };
                let mut line = scenario.link(carrier).await;
                line.write(&tell(lane, 0, Plant::KIND, bytes)).await.unwrap();
                let ack = line.frame().await.unwrap();
                let Ok(Frame::Ack { refused, .. }) = frames::read(&ack) else {
                    panic!("{lie} is not acknowledged")
                };
                assert_eq!(frames::refused(refused).unwrap(), [(0, Receipt::Undecodable)], "{lie}");
                assert_eq!(scenario.dropped("undecodable"), before + 1, "{lie}");
                // The next valid message is handled.
                let good = payload(&Plant(Tree::Branch(vec![Tree::Next(None), Tree::Leaf(vec![(); 9])])));
                line.write(&tell(lane, 1, Plant::KIND, &good)).await.unwrap();
                sleep(ms(50)).await;
                assert_eq!(scenario.delivered().len(), n + 1, "{lie}");
                drop(line);
                scenario.quiet().await;
            }
        }
    });
}

#[test]
fn slow_or_idle_dialer_times_out_and_is_counted() {
    in_both(|mut scenario| async move {
        // A hello that is missing or arrives byte by byte.
        let before = scenario.dropped("stream_timeout");
        let mut silent = scenario.open(StreamKind::Link).await;
        let took = silent.end().await;
        assert!(took <= secs(11), "{took:?}");
        let hello = scenario.hello(Carrier::Main);
        let mut slow = scenario.open(StreamKind::Link).await;
        let start = Instant::now();
        for byte in framed(&codec::encode_hello(&hello)) {
            if slow.write(&[byte]).await.is_err() {
                break;
            }
            sleep(secs(1)).await;
        }
        assert!(start.elapsed() <= secs(25), "{:?}", start.elapsed());
        assert_eq!(scenario.dropped("stream_timeout"), before + 2);
        scenario.quiet().await;

        // A hello followed by silence.
        let mut line = scenario.link(Carrier::Main).await;
        let took = line.end().await;
        assert!((14..=21).contains(&took.as_secs()), "{took:?}");
        assert_eq!(scenario.dropped("stream_timeout"), before + 3);
        let mut line = scenario.link(Carrier::Bulk).await;
        let took = line.end().await;
        assert!(took <= secs(11), "{took:?}");
        assert_eq!(scenario.dropped("stream_timeout"), before + 4);
        // A large message that is never completed.
        let mut line = scenario.link(Carrier::Bulk).await;
        line.write(&[&(10_u32 << 20).to_le_bytes()[..], &[1]].concat()).await.unwrap();
        let start = Instant::now();
        while start.elapsed() < secs(120) && line.write(&[1]).await.is_ok() {
            sleep(secs(1)).await;
        }
        // The timeout corresponds to a transfer rate of 256 KiB/s.
        assert!((40..=42).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
        assert_eq!(scenario.dropped("stream_timeout"), before + 5);
        scenario.quiet().await;
        assert!(scenario.delivered().is_empty());
    });
}

#[test]
fn replaced_connections_close_immediately_at_any_dial_rate() {
    in_both(|mut scenario| async move {
        for carrier in Carrier::ALL {
            let mut lines = Vec::new();
            for _ in 0..200 {
                lines.push(scenario.link(carrier).await);
            }
            sleep(ms(100)).await;
            scenario.assert_unharmed().await;
            assert_eq!(
                scenario.node().metrics().links_open,
                2,
                "only the last link and the honest peer's link should be open"
            );
            for line in &mut lines[..199] {
                assert_eq!(line.end().await, Duration::ZERO);
            }
            drop(lines);
            scenario.quiet().await;
        }
    });
}

#[test]
fn unread_responses_use_bounded_memory() {
    in_both_within(136 * MIB, |mut scenario| async move {
        let mut line = scenario.link(Carrier::Main).await;
        let before = scenario.dropped("answer_lost");
        let no_deadline = DeliveryMode::Request(u64::MAX);
        let ask =
            |number| message(Lane::Ordered, number, no_deadline, Fetch::KIND, &payload(&Fetch(100_000)));
        for number in 0..2000 {
            line.write(&ask(number)).await.unwrap();
            sleep(ms(1)).await;
        }
        scenario.serves().await;
        sleep(ms(100)).await;
        // The node queues 1 MiB of responses, and 128 MiB wait behind them.
        let lost = scenario.dropped("answer_lost") - before;
        assert!((640..650).contains(&lost), "{lost} of 2000 responses were dropped");
        scenario.assert_unharmed().await;
        // When the peer finally reads, it gets an outcome for each request.
        let (mut whole, mut unfit) = (0, 0);
        while whole + unfit < 2000 {
            match frames::read(&line.frame().await.unwrap()).unwrap() {
                Frame::Answer { how: AnswerKind::Reply, .. } => whole += 1,
                Frame::Answer { how: AnswerKind::Unfit, .. } => unfit += 1,
                _ => continue,
            }
            line.write(&encode_frame(&Frame::Answered(whole + unfit), &[])).await.unwrap();
        }
        assert_eq!(unfit, lost);
    });
}

#[test]
fn misplaced_encrypted_record_closes_the_connection() {
    paused(async {
        let mut scenario = AttackScenario::new(true).await;
        for lie in ["spoilt", "repeated", "swapped", "of another connection", "plain"] {
            let (mut other, mut line) =
                (scenario.link(Carrier::Bulk).await, scenario.link(Carrier::Main).await);
            let before = scenario.dropped("seal");
            let (first, second) = (line.sealed(&note(0, 1)), line.sealed(&note(1, 2)));
            let bytes = match lie {
                "spoilt" => {
                    let mut corrupted = first;
                    corrupted[20] ^= 1;
                    corrupted
                }
                "repeated" => [&first[..], &first].concat(),
                "swapped" => [second, first].concat(),
                "of another connection" => other.sealed(&note(0, 1)),
                _ => [&[60, 0][..], &note(0, 1), &[0; 60]].concat(),
            };
            line.stream.write_all(&bytes).await.unwrap();
            line.end().await;
            assert_eq!(scenario.dropped("seal"), before + 1, "{lie}");
            let honest = usize::from(lie == "repeated");
            assert_eq!(scenario.delivered().len(), honest, "{lie}");
            scenario.received_log.borrow_mut().retain(|(from, _)| from != "liar");
            drop((line, other));
            scenario.quiet().await;
        }
    });
}

#[test]
fn link_to_a_wrong_node_or_from_a_non_member_is_refused_with_its_reason() {
    paused(async {
        let scenario = AttackScenario::new(false).await;
        let refused_at = |node: &Cluster| {
            let handler = TestHandler::default();
            let refused = handler.refused.clone();
            let received_log = handler.received_log.clone();
            let handler = handler.start();
            node.serve_from::<Note>(handler.clone().recipient()).unwrap().detach();
            node.subscribe_links(handler.recipient()).unwrap().detach();
            (refused, received_log)
        };
        // Node 1 believes that node 0 has left, and node 0 is unaware of that.
        let (there, received_log) = refused_at(&scenario.world.nodes[1]);
        let lost = Link { loss: 1.0, ..Link::default() };
        for (from, to) in [(0, 1), (1, 0)] {
            scenario.world.network.set_link(addr(from), addr(to), lost.clone());
        }
        let name = scenario.node_id().shared_name().clone();
        let left = Dead {
            id: scenario.node_id(),
            incarnation: scenario.node().view().local().incarnation,
            from: name.clone(),
            by: name,
            confirmed_by: Vec::new(),
            evidence: Evidence::Announced,
        };
        scenario.endpoint.try_send(&packet("", &[WireMessage::Dead(left)]), addr(1)).unwrap();
        let gone = |w: &World| w.nodes[1].view().get("n000").unwrap().state == MemberState::Left;
        scenario.world.wait_until(WAIT_TIMEOUT, gone).await.expect("the update should be applied");
        let peer = scenario.node().peer(&scenario.world.nodes[1].view().local().id).unwrap();
        let told = peer.send(&Note(1)).unwrap();
        sleep(ms(500)).await;
        assert_eq!(scenario.refused.borrow()[0], ("n001".to_owned(), Refusal::Removed));
        assert!(scenario.received_log.borrow().contains(&("n001".to_owned(), "removed".to_owned())));
        assert_eq!(there.borrow()[0], ("n000".to_owned(), Refusal::Removed));
        assert!(received_log.borrow().is_empty(), "no message should be delivered");

        // A different node, which is not a member, takes over the address.
        scenario.world.nodes[1].shutdown().await;
        let other = scenario.world.renamed(1, "other").start().await.unwrap();
        let (there, received_log) = refused_at(&other);
        scenario.refused.borrow_mut().clear();
        assert!(timeout(secs(60), told).await.expect("an outcome").is_err());
        assert_eq!(scenario.refused.borrow()[0], ("n001".to_owned(), Refusal::NotMe));
        assert_eq!(there.borrow()[0], ("n000".to_owned(), Refusal::NotMe));

        // Node 0 learns of the new node, but not vice versa.
        there.borrow_mut().clear();
        scenario.refused.borrow_mut().clear();
        let id = other.view().local().id.clone();
        let alive = Alive::of(&Member::new(id.clone(), addr(1), 1, StdInstant::now()));
        scenario.endpoint.try_send(&packet("", &[WireMessage::Alive(alive)]), addr(0)).unwrap();
        scenario
            .world
            .wait_until(WAIT_TIMEOUT, |w| w.nodes[0].peer(&id).is_some())
            .await
            .expect("the update should be applied");
        let told = scenario.node().peer(&id).unwrap().send(&Note(1)).unwrap();
        assert!(timeout(secs(60), told).await.expect("an outcome").is_err());
        assert_eq!(scenario.refused.borrow()[0], ("other".to_owned(), Refusal::Stranger));
        assert_eq!(there.borrow()[0], ("n000".to_owned(), Refusal::Stranger));
        assert!(received_log.borrow().is_empty(), "no message should be delivered");
    });
}
