//! Fenced actors under one fault at a time. `faults` combines the faults at random.

use memberlist_tests::{addr, paused, secs};
use tokio::time::sleep;

use super::bank::{Bank, PlacementMode, keys};

const KEYS: usize = 50;

async fn deposit_to_all(bank: &Bank) {
    for key in keys(KEYS) {
        let balance = bank.processes[0].deposit(&key, secs(10)).await;
        assert!(matches!(balance, Ok(Some(_))), "{key}: {balance:?}");
    }
}

/// Uses each key before and after a fault among five hosts. The ledger checks that a key's actors do not overlap,
/// that their tokens rise, and that no deposit is lost.
fn assert_one_owner(fault: impl AsyncFnOnce(&mut Bank)) {
    paused(async {
        let mut bank = Bank::open(1, PlacementMode::Fenced, 5).await;
        deposit_to_all(&bank).await;

        fault(&mut bank).await;
        sleep(secs(60)).await;
        deposit_to_all(&bank).await;

        assert!(bank.ledger.borrow().starts.values().any(|starts| starts.len() > 1), "no key has moved");
        bank.check();
    });
}

#[test]
fn fenced_key_has_one_owner_in_a_rolling_deploy() {
    assert_one_owner(async |bank| {
        for i in 0..5 {
            bank.leave(i).await;
            bank.start([i]).await;
            sleep(secs(3)).await;
            deposit_to_all(bank).await;
        }
    });
}

#[test]
fn fenced_key_has_one_owner_after_a_crash() {
    assert_one_owner(async |bank| bank.kill(4).await);
}

#[test]
fn fenced_key_has_one_owner_after_the_loss_of_a_machine() {
    assert_one_owner(async |bank| {
        for i in [3, 4] {
            bank.world.network.unplug(addr(i));
            bank.kill(i).await;
        }
    });
}

#[test]
fn fenced_key_is_served_on_one_side_of_a_partition() {
    assert_one_owner(async |bank| {
        bank.world.network.partition(&[addr(0), addr(1), addr(2)], &[addr(3), addr(4)]);
        sleep(secs(60)).await;

        deposit_to_all(bank).await;
        for key in keys(KEYS) {
            assert!(bank.processes[4].deposit(&key, secs(1)).await.is_err(), "{key}");
        }
        bank.world.network.heal();
    });
}

#[test]
fn fencing_tokens_keep_rising_after_a_stop_of_all_replicas() {
    assert_one_owner(async |bank| {
        for i in 0..5 {
            bank.leave(i).await;
        }
        bank.start(0..5).await;
    });
}
