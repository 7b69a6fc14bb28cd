//! Computes a run's results from the contents of storage and the clients' records, without relying on the
//! actors.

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

/// A join, a leave, or a fault including its recovery. A change lasts until the next change begins.
pub(crate) struct Change {
    pub(crate) cause: Cause,
    pub(crate) began: Instant,
}

/// The results of a run, printed as the last line.
#[derive(Serialize)]
#[serde(tag = "event", rename = "summary")]
pub(crate) struct Summary {
    /// The number of deposits attempted, each of one cent.
    deposits: usize,
    /// The number of deposits in storage.
    counted: usize,
    /// The number of deposits whose outcome is unknown to the client.
    unknown: usize,
    /// The number of acknowledged deposits that are not in storage, plus stored deposits that are missing
    /// from a balance.
    lost: u64,
    /// The number of deposits that were stored twice or stored despite being reported as not stored, plus
    /// cents in a balance that have no deposit.
    twice: u64,
    /// The number of writes that storage accepted after another actor had loaded the account, or after seeing
    /// a higher fencing token.
    stale_writes_taken: usize,
    /// The number of times that consecutive writes to an account came from different processes.
    moves: usize,
    /// The 99th percentile of the stalls during joins and leaves, with one sample per change and moved
    /// account.
    ///
    /// A stall is the longest time from a deposit by the harness until that deposit or a later one was
    /// acknowledged. The value can be too low by the interval between deposits to one account, which is
    /// `--accounts` / `--rate` seconds.
    stall_p99_ms: Option<u128>,
    /// The 99th percentile of the stalls during faults.
    after_crash_p99_ms: Option<u128>,
    #[serde(skip)]
    details: Details,
}

/// Counters that show how thoroughly the run exercised the system, printed before the summary.
#[derive(Serialize)]
#[serde(tag = "event", rename = "details")]
struct Details {
    acknowledged: usize,
    loads: usize,
    stale_loads_refused: usize,
    stale_writes_refused: usize,
    /// The sample counts and medians of the stalls.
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

    /// Returns the lines to print.
    pub(crate) fn events(&self) -> [Value; 2] {
        [json!(self.details), json!(self)]
    }

    /// Returns an error if a guarantee was violated or no deposit was acknowledged.
    pub(crate) fn verdict(&self) -> Result<(), Error> {
        if self.lost > 0 || self.twice > 0 || self.stale_writes_taken > 0 {
            return Err("a deposit was lost or counted twice, or storage accepted a stale write".into());
        }
        if self.details.acknowledged == 0 {
            return Err("no deposit was acknowledged".into());
        }
        Ok(())
    }
}

/// Returns the accepted writes, each with its deposit ID.
fn writes(books: &Books) -> impl Iterator<Item = (&Entry, i64)> {
    books.log.iter().filter(|entry| entry.taken).filter_map(|entry| Some((entry, entry.deposit?)))
}

fn stale_writes_taken(books: &Books) -> usize {
    // For each account, the actor that loaded it last and the highest fencing token so far.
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

/// Returns the ID of the first deposit after each move of an account to another process.
fn moves(books: &Books) -> Vec<i64> {
    let mut nodes = HashMap::new();
    let moved = writes(books)
        .filter(|(entry, _)| nodes.insert(&entry.account, entry.node).is_some_and(|old| old != entry.node));
    moved.map(|(_, id)| id).collect()
}

/// Returns the stall of each moved account in each change with the given cause, shortest first.
fn stalls(notes: &BTreeMap<i64, Noted>, changes: &[Change], moves: &[i64], of: Cause) -> Vec<Duration> {
    let change_at = |time| changes.partition_point(|change| change.began <= time).checked_sub(1);
    let moved: BTreeSet<_> = (moves.iter().filter_map(|id| notes.get(id)))
        .filter_map(|noted| Some((change_at(noted.acknowledged.unwrap_or(noted.asked))?, &noted.account)))
        .filter(|&(change, _)| changes[change].cause == of)
        .collect();

    let mut longest = HashMap::<_, Duration>::new();
    // For each account, the earliest acknowledgement among later deposits. The loop runs backwards in time.
    let mut next = HashMap::<&str, Instant>::new();
    for noted in notes::of_harness(notes).rev() {
        let served = noted.acknowledged.into_iter().chain(next.get(noted.account.as_str()).copied()).min();
        // The run ended before this deposit or any later one was acknowledged.
        let Some(served) = served else { continue };
        next.insert(&noted.account, served);
        // A stall is attributed to the change in which it ends, because a fault also affects deposits made
        // just before the fault.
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

/// Returns the nearest-rank percentile of sorted durations, in milliseconds.
fn percentile(sorted: &[Duration], percent: usize) -> Option<u128> {
    sorted.get((sorted.len() * percent).div_ceil(100).checked_sub(1)?).map(Duration::as_millis)
}
