//! The store keeps every acknowledged write through power cuts, including cuts during its recovery.

use std::ops::Range;

use actix_memberlist_raft::Rows;
use actix_memberlist_raft::internal::testing::openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use actix_memberlist_raft::internal::testing::openraft::{EntryPayload, RaftLogReader, Vote};
use actix_memberlist_raft::internal::testing::{self, Log};
use memberlist_tests::campaign::seeds;
use memberlist_tests::paused;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::disk::Disk;
use crate::group::{Entry, entry};

async fn open(disk: &Disk) -> Result<(u64, Log), String> {
    let disk = disk.clone();
    let (id, log, _) = testing::open_on::<Rows, _>(move || disk.connect(), "a").await?;
    Ok((id, log))
}

/// The entry at `index`. Some entries are large, so that the file often grows and shrinks.
fn expected(index: u64) -> Entry {
    entry(index, [10, 20_000, 3000, 60_000, 200][index as usize % 5])
}

fn command(entry: &Entry) -> &[u8] {
    let EntryPayload::Normal(command) = &entry.payload else { panic!("not a command: {entry:?}") };
    &command.0
}

/// The data that the store must contain.
#[derive(Default)]
struct Acknowledged {
    entries: Range<u64>,
    term: u64,
}

impl Acknowledged {
    async fn write_until_the_power_fails(&mut self, log: &mut Log, rng: &mut Xoshiro256PlusPlus) {
        loop {
            if rng.random_bool(0.7) {
                let new = self.entries.end..self.entries.end + rng.random_range(1..4);
                let Ok(()) = log.blocking_append(new.clone().map(expected)).await else { return };
                self.entries.end = new.end;
                continue;
            }
            if !self.entries.is_empty() && rng.random_bool(0.5) {
                self.entries.start = self.entries.end;
                log.purge(expected(self.entries.end - 1).log_id).await.unwrap();
            }
            let Ok(()) = log.save_vote(&Vote::new(self.term + 1, 1)).await else { return };
            self.term += 1;
        }
    }

    /// Checks the store, which may also contain the write that the power cut interrupted.
    async fn check(&mut self, log: &mut Log) {
        let term = log.read_vote().await.unwrap().map_or(0, |vote| vote.leader_id.term);
        assert!((self.term..=self.term + 1).contains(&term), "term {term} instead of {}", self.term);

        let last_purged = log.get_log_state().await.unwrap().last_purged_log_id;
        let first = last_purged.map_or(0, |id| id.index + 1);
        let entries = log.try_get_log_entries(..).await.unwrap();
        let found = first..first + entries.len() as u64;
        assert!(
            found.start <= self.entries.start && found.end >= self.entries.end,
            "entries {found:?} instead of {:?}",
            self.entries
        );
        for (index, entry) in found.clone().zip(&entries) {
            assert!(entry.log_id.index == index && command(entry) == command(&expected(index)), "{index}");
        }

        *self = Self { entries: found, term };
    }
}

/// Returns the number of power cuts that lost the file's length, and the number that interrupted a recovery.
async fn survive_power_cuts(seed: u64) -> (u32, u32) {
    let disk = Disk::default();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    disk.medium().tears_sectors = seed % 2 == 1;
    let (id, mut log) = open(&disk).await.unwrap();
    let mut acknowledged = Acknowledged::default();

    let mut interrupted = 0;
    for _ in 0..6 {
        // Cut the power during a write.
        let during_growth = rng.random_bool(0.5);
        disk.medium().cuts_power_during_growth = during_growth;
        disk.medium().ops_until_power_cut = Some(if during_growth { 100 } else { rng.random_range(0..40) });
        acknowledged.write_until_the_power_fails(&mut log, &mut rng).await;
        disk.cut_power(&mut rng);

        // Sometimes cut it again, during the recovery.
        while rng.random_bool(0.5) {
            disk.medium().ops_until_power_cut = Some(rng.random_range(0..12));
            let opened = open(&disk).await;
            if opened.is_err() {
                interrupted += 1;
            }
            disk.cut_power(&mut rng);
        }

        let (reopened_id, reopened_log) = open(&disk).await.unwrap_or_else(|why| panic!("the file {why}"));
        assert_eq!(reopened_id, id, "the voter id has changed");
        log = reopened_log;
        acknowledged.check(&mut log).await;
    }
    (disk.medium().lost_lengths, interrupted)
}

#[test]
fn store_survives_lost_file_lengths_and_repeated_power_cuts() {
    let runs = seeds(0..16).run(|seed| paused(survive_power_cuts(seed)));

    let mut lost_lengths = 0;
    let mut interrupted = 0;
    for (lengths, recoveries) in &runs {
        lost_lengths += lengths;
        interrupted += recoveries;
    }
    eprintln!("{lost_lengths} lost lengths, {interrupted} interrupted recoveries");
    assert!(
        runs.len() < 16 || (lost_lengths >= 10 && interrupted >= 10),
        "too few faults for a meaningful check"
    );
}
