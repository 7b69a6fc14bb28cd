//! Generates deposits and records their outcomes. The harness collects the records of all processes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use actix_memberlist::internal::lock;
use actix_memberlist_services::Keyed;
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::MissedTickBehavior;

use crate::Outcome;

/// The size of each process's range of deposit IDs. Process `n` starts at `n * IDS`, and the harness is
/// process 0.
const IDS: i64 = 1 << 40;

/// A load generator that deposits into each account in turn at a fixed rate, without waiting for earlier
/// replies.
pub(crate) struct Asker {
    pub(crate) process: u32,
    pub(crate) accounts: u32,
    pub(crate) per_second: u32,
}

impl Asker {
    /// Makes deposits until `stop` is set, then waits for the outstanding replies.
    pub(crate) async fn run(&self, accounts: &Keyed, stop: &Cell<bool>, note: impl Fn(Note)) {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / self.per_second);
        // Timers fire at most once per millisecond, so a higher rate requires bursts.
        if self.per_second <= 500 {
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        }
        let ticks = stream::poll_fn(|cx| ticks.poll_tick(cx).map(Some)).take_while(|_| ready(!stop.get()));
        let ids = stream::iter(i64::from(self.process) * IDS..).zip(ticks);
        let deposit = async |id: i64| {
            let account = name(id % i64::from(self.accounts));
            note(Note::Asked { id, account: account.clone() });
            note(Note::Ended { id, outcome: crate::deposit(accounts, &account, id).await });
        };
        ids.for_each_concurrent(None, |(id, _)| deposit(id)).await;
    }
}

fn name(account: i64) -> String {
    format!("user-{account}")
}

/// A record that a client emits before and after each deposit.
#[derive(Serialize, Deserialize)]
pub(crate) enum Note {
    Asked { id: i64, account: String },
    Ended { id: i64, outcome: Outcome },
}

/// A deposit from the client's point of view, with the times at which the harness received the records.
pub(crate) struct Noted {
    pub(crate) account: String,
    pub(crate) asked: Instant,
    pub(crate) outcome: Outcome,
    /// When the client reported that the deposit was stored.
    pub(crate) acknowledged: Option<Instant>,
}

/// The deposit records of all processes, by deposit ID.
#[derive(Clone, Default)]
pub(crate) struct Notes(Arc<Mutex<BTreeMap<i64, Noted>>>);

impl Notes {
    pub(crate) fn add(&self, note: Note) {
        let now = Instant::now();
        match note {
            Note::Asked { id, account } => {
                let noted = Noted { account, asked: now, outcome: Outcome::Unknown, acknowledged: None };
                self.all().insert(id, noted);
            }
            Note::Ended { id, outcome } => {
                if let Some(noted) = self.all().get_mut(&id) {
                    noted.outcome = outcome;
                    noted.acknowledged = (outcome == Outcome::Stored).then_some(now);
                }
            }
        }
    }

    pub(crate) fn all(&self) -> MutexGuard<'_, BTreeMap<i64, Noted>> {
        lock(&self.0)
    }
}

/// Returns the harness's deposits, oldest first. No faults are injected into the harness, so its latencies
/// reflect the accounts' availability.
pub(crate) fn of_harness(notes: &BTreeMap<i64, Noted>) -> impl DoubleEndedIterator<Item = &Noted> {
    notes.range(..IDS).map(|(_, noted)| noted)
}
