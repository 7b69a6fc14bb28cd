//! The order of messages, between the release and the current code.

use super::replicas::{Replicas, Version};

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn bursts_with_pauses_and_large_messages_keep_their_order_in_both_directions() {
    let mut replicas = Replicas::default();
    replicas.start(0, Version::Released);
    replicas.start(1, Version::Current);
    replicas.wait_for_slots();

    assert_eq!(replicas.call_all("send_rows"), [10_000, 10_000]);
    replicas.assert_all_messages_were_decoded();
}
