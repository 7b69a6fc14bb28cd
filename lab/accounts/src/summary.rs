//! The figures of a run, from the books of storage and the notes of the askers. The actors have no say in them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Value, json};

use crate::notes::{self, Noted};
use crate::storage::{Books, Entry};
use crate::{Error, Outcome};

/// Why accounts move.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cause {
    Planned,
    Fault,
}

/// A join, a leave, or a fault with its end. It lasts until the next one begins.
pub(crate) struct Change {
    pub(crate) cause: Cause,
    pub(crate) began: Instant,
}

/// The last line of a run.
#[derive(Serialize)]
#[serde(tag = "event", rename = "summary")]
pub(crate) struct Summary {
    /// The deposits that were made, each of one cent.
    deposits: usize,
    /// Those that are in storage.
    counted: usize,
    /// Those whose asker did not learn whether they are.
    unknown: usize,
    /// Acknowledged deposits that are not in storage, and stored ones that are missing from a balance.
    lost: u64,
    /// Deposits that are stored twice, or although the asker was told that it may make them again; and cents in a
    /// balance that have no deposit.
    twice: u64,
    /// Writes that storage took after another actor had loaded the account, or after it had seen a higher fence.
    stale_writes_taken: usize,
    /// How often the next write of an account came from another process.
    moves: usize,
    /// The 99th percentile of the stalls, over each join or leave and each account that moved in it. The stall is the
    /// longest time from a deposit of the first process until it, or a later one, was acknowledged. It can be too
    /// short by the time between two deposits to an account: `--accounts` / `--rate` seconds.
    stall_p99_ms: Option<u128>,
    /// The same over the faults.
    after_crash_p99_ms: Option<u128>,
    #[serde(skip)]
    details: Details,
}

/// The line before the summary, which shows how much the run has put to the test.
#[derive(Serialize)]
#[serde(tag = "event", rename = "details")]
struct Details {
    acknowledged: usize,
    loads: usize,
    stale_loads_refused: usize,
    stale_writes_refused: usize,
    /// How many stalls the percentiles are taken of, and their medians.
    stalls: usize,
    stall_p50_ms: Option<u128>,
    stalls_after_crash: usize,
    after_crash_p50_ms: Option<u128>,
}

impl Summary {
    pub(crate) fn new(books: &Books, notes: &BTreeMap<i64, Noted>, changes: &[Change]) -> Self {
        let mut times_stored = HashMap::<i64, u64>::new();
        // For each account, its deposits minus its balance.
        let mut missing: HashMap<_, _> =
            books.balances.iter().map(|(account, cents)| (account, -cents)).collect();
        for (entry, id) in writes(books) {
            *times_stored.entry(id).or_default() += 1;
            *missing.entry(&entry.account).or_default() += 1;
        }
        let (mut lost, mut twice) = (0, 0);
        for cents in missing.into_values() {
            *(if cents > 0 { &mut lost } else { &mut twice }) += cents.unsigned_abs();
        }
        for (id, noted) in notes {
            let times = times_stored.get(id).copied().unwrap_or(0);
            lost += u64::from(noted.outcome == Outcome::Stored && times == 0);
            twice += times.saturating_sub(u64::from(noted.outcome != Outcome::NotStored));
        }

        let moves = moves(books);
        let [planned, after_crash] =
            [Cause::Planned, Cause::Fault].map(|of| stalls(notes, changes, &moves, of));
        let noted = |outcome| notes.values().filter(|noted| noted.outcome == outcome).count();
        let logged = |is: fn(&Entry) -> bool| books.log.iter().filter(|entry| is(entry)).count();
        Self {
            deposits: notes.len(),
            counted: times_stored.len(),
            unknown: noted(Outcome::Unknown),
            lost,
            twice,
            stale_writes_taken: stale_writes_taken(books),
            moves: moves.len(),
            stall_p99_ms: percentile(&planned, 99),
            after_crash_p99_ms: percentile(&after_crash, 99),
            details: Details {
                acknowledged: noted(Outcome::Stored),
                loads: logged(|entry| entry.deposit.is_none() && entry.taken),
                stale_loads_refused: logged(|entry| entry.deposit.is_none() && !entry.taken),
                stale_writes_refused: logged(|entry| entry.deposit.is_some() && !entry.taken),
                stalls: planned.len(),
                stall_p50_ms: percentile(&planned, 50),
                stalls_after_crash: after_crash.len(),
                after_crash_p50_ms: percentile(&after_crash, 50),
            },
        }
    }

    /// The lines to print.
    pub(crate) fn events(&self) -> [Value; 2] {
        [json!(self.details), json!(self)]
    }

    /// Fails if a promise was broken, or if the run shows nothing.
    pub(crate) fn verdict(&self) -> Result<(), Error> {
        if self.lost > 0 || self.twice > 0 || self.stale_writes_taken > 0 {
            return Err("a deposit was lost or counted twice, or storage took a stale write".into());
        }
        if self.details.acknowledged == 0 {
            return Err("no deposit was acknowledged".into());
        }
        Ok(())
    }
}

/// The writes that storage took, each with the id of its deposit.
fn writes(books: &Books) -> impl Iterator<Item = (&Entry, i64)> {
    books.log.iter().filter(|entry| entry.taken).filter_map(|entry| Some((entry, entry.deposit?)))
}

fn stale_writes_taken(books: &Books) -> usize {
    // For each account, the actor that loaded it last and the highest fence so far.
    let mut latest = HashMap::<&str, (Option<i64>, i64)>::new();
    let mut stale = 0;
    for entry in books.log.iter().filter(|entry| entry.taken) {
        let (actor, fence) = latest.entry(&entry.account).or_insert((None, entry.fence));
        match entry.deposit {
            None => *actor = Some(entry.actor),
            Some(_) => stale += usize::from(*actor != Some(entry.actor) || entry.fence < *fence),
        }
        *fence = entry.fence.max(*fence);
    }
    stale
}

/// The ids of the deposits that were the first of their account in another process.
fn moves(books: &Books) -> Vec<i64> {
    let mut nodes = HashMap::new();
    let moved = writes(books)
        .filter(|(entry, _)| nodes.insert(&entry.account, entry.node).is_some_and(|old| old != entry.node));
    moved.map(|(_, id)| id).collect()
}

/// The stall of each account that moved in each change of this cause, shortest first.
fn stalls(notes: &BTreeMap<i64, Noted>, changes: &[Change], moves: &[i64], of: Cause) -> Vec<Duration> {
    let change_at = |time| changes.partition_point(|change| change.began <= time).checked_sub(1);
    let moved: BTreeSet<_> = (moves.iter().filter_map(|id| notes.get(id)))
        .filter_map(|noted| Some((change_at(noted.acknowledged.unwrap_or(noted.asked))?, &noted.account)))
        .filter(|&(change, _)| changes[change].cause == of)
        .collect();

    let mut longest = HashMap::<_, Duration>::new();
    // For each account, the first acknowledgement of the deposits seen so far, which are the later ones.
    let mut next = HashMap::<&str, Instant>::new();
    for noted in notes::of_first_process(notes).rev() {
        let served = noted.acknowledged.into_iter().chain(next.get(noted.account.as_str()).copied()).min();
        // If none was acknowledged, the end of the run came first.
        let Some(served) = served else { continue };
        next.insert(&noted.account, served);
        // A wait belongs to the change in which it ends: a fault also hits the deposits that were made just before it.
        if let Some(key) = change_at(served).map(|change| (change, &noted.account))
            && moved.contains(&key)
        {
            let stall = longest.entry(key).or_default();
            *stall = (served - noted.asked).max(*stall);
        }
    }
    let mut stalls: Vec<_> = longest.into_values().collect();
    stalls.sort();
    stalls
}

/// A percentile of sorted times in milliseconds, by the nearest rank.
fn percentile(sorted: &[Duration], percent: usize) -> Option<u128> {
    sorted.get((sorted.len() * percent).div_ceil(100).checked_sub(1)?).map(Duration::as_millis)
}
