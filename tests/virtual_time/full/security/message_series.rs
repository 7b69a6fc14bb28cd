//! Frames that arrive in one read. The receiver delivers similar messages as a series, but each message must have the
//! outcome that it would have alone.

use actix_memberlist::PeerMessage;
use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::wire::link::{self as frames, DeliveryMode, Frame};
use memberlist_protocol::wire::message::Receipt;
use memberlist_tests::ms;
use tokio::time::{sleep, timeout};

use super::lying_peer::{Line, Note, in_both, message, note, payload, tell};

/// Deadlines on the node's clock.
const EXPIRED: u64 = 0;
const NEVER: u64 = u64::MAX;

fn request(number: u64, deadline: u64) -> Vec<u8> {
    message(Lane::Ordered, number, DeliveryMode::Request(deadline), Note::KIND, &payload(&Note(number)))
}

/// Reads until the node is silent. Returns the refused messages, and the numbers of the requests that got a response.
async fn outcomes(line: &mut Line) -> (Vec<(u64, Receipt)>, Vec<u64>) {
    let mut refusals = Vec::new();
    let mut responses = Vec::new();
    while let Ok(frame) = timeout(ms(200), line.frame()).await {
        match frames::read(&frame.unwrap()) {
            Ok(Frame::Ack { refused, .. }) => refusals.extend(frames::refused(refused).unwrap()),
            Ok(Frame::Answer { question, .. }) => responses.push(question),
            _ => {}
        }
    }
    (refusals, responses)
}

#[test]
fn each_message_of_one_read_has_its_own_receipt() {
    in_both(|mut scenario| async move {
        let mut line = scenario.link(Carrier::Main).await;
        let before = scenario.node().metrics().lanes["ordered"];
        let frames = [
            note(0, 0),
            tell(Lane::Ordered, 1, Note::KIND, b"\xff"),
            note(2, 2),
            note(2, 99),
            note(3, 3),
            note(4, 4),
            tell(Lane::Ordered, 5, "nobody/1", &payload(&Note(5))),
        ];
        line.write(&frames.concat()).await.unwrap();

        assert_eq!(outcomes(&mut line).await.0, [(1, Receipt::Undecodable), (5, Receipt::NoHandler)]);
        assert_eq!(scenario.delivered(), ["note 0", "note 2", "note 3", "note 4"]);
        let after = &scenario.node().metrics().lanes["ordered"];
        assert_eq!(after.received - before.received, 6);
        assert_eq!(after.received_bytes - before.received_bytes, 6);
        assert_eq!(after.refused - before.refused, 2);
    });
}

#[test]
fn each_request_of_one_read_has_its_own_deadline() {
    in_both(|mut scenario| async move {
        let mut line = scenario.link(Carrier::Main).await;
        let frames =
            [request(0, EXPIRED), request(1, NEVER), request(2, EXPIRED), note(3, 3), request(4, NEVER)];
        line.write(&frames.concat()).await.unwrap();

        assert_eq!(outcomes(&mut line).await, (Vec::new(), vec![1, 4]));
        assert_eq!(scenario.delivered(), ["note 1", "note 3", "note 4"]);
    });
}

#[test]
fn gap_after_a_valid_message_closes_the_connection() {
    for gap in [note(2, 2), tell(Lane::Urgent, 1, Note::KIND, &payload(&Note(2)))] {
        let frames = &[note(0, 0), gap].concat();
        in_both(|mut scenario| async move {
            let line = scenario.link(Carrier::Main).await;
            scenario.assert_closed(line, "a gap", frames, "replayed").await;
            sleep(ms(50)).await;
            assert_eq!(scenario.delivered(), ["note 0"]);
        });
    }
}
