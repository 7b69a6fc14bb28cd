//! The deposits that the processes make, and their notes of them. The first process keeps all notes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use actix_memberlist_services::Keyed;
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::MissedTickBehavior;

use crate::Outcome;

/// The ids of a process's deposits begin at its number times this. The first process has the number 0.
const IDS: i64 = 1 << 40;

/// A process's deposits: to each account in turn, at a steady rate, whether or not earlier ones are answered.
pub(crate) struct Asker {
    pub(crate) process: u32,
    pub(crate) accounts: u32,
    pub(crate) per_second: u32,
}

impl Asker {
    /// Makes deposits until `stop` is set, and waits for their answers.
    pub(crate) async fn run(&self, accounts: &Keyed, stop: &Cell<bool>, note: impl Fn(Note)) {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / self.per_second);
        // Timers fire once in a millisecond at most, so a higher rate needs bursts.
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

/// What an asker notes before and after a deposit.
#[derive(Serialize, Deserialize)]
pub(crate) enum Note {
    Asked { id: i64, account: String },
    Ended { id: i64, outcome: Outcome },
}

/// A deposit as its asker saw it, with the times at which the notes arrived.
pub(crate) struct Noted {
    pub(crate) account: String,
    pub(crate) asked: Instant,
    pub(crate) outcome: Outcome,
    /// When the asker heard that it is stored.
    pub(crate) acknowledged: Option<Instant>,
}

/// The notes of all processes, by the deposits' ids.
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The deposits of the first process, oldest first. The chaos spares it, so its waits are those of the accounts.
pub(crate) fn of_first_process(notes: &BTreeMap<i64, Noted>) -> impl DoubleEndedIterator<Item = &Noted> {
    notes.range(..IDS).map(|(_, noted)| noted)
}
