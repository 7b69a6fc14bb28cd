//! Two Raft groups: the register, and a state machine of the application.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist_raft::{Raft, RaftLeaseStore, StateMachine, Status, Voter};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::entries::Entry;
use super::load::Stop;
use super::{Result, TIMEOUT};

/// The log size in bytes. The log holds about 15 entries, so the files soon contain both a snapshot and a
/// log.
const LOG_SIZE: usize = 4096;

/// The Raft heartbeat interval. A vote must arrive within a few intervals, so with a short interval, voters that
/// wait for the CPU repeat their election forever.
const HEARTBEAT: Duration = Duration::from_secs(1);

#[derive(Default, Serialize, Deserialize)]
struct Journal(Vec<Entry>);

impl StateMachine for Journal {
    const NAME: &'static str = "journal";
    type Command = Entry;
    /// The new length.
    type Outcome = usize;
    type Query = ();
    type Answer = Vec<u64>;

    fn apply(&mut self, entry: Entry) -> usize {
        self.0.push(entry);
        self.0.len()
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.0.iter().map(|entry| entry.number).collect()
    }
}

pub struct Groups {
    pub register: RaftLeaseStore,
    journal: Raft<Journal>,
    _voters: [Voter; 2],
}

impl Groups {
    /// Starts a voter in each group. `voters` is a comma-separated list of node names.
    pub async fn start(node: &Cluster, voters: &str, dir: &Path) -> Result<Self> {
        let register = RaftLeaseStore::new(node, voters.split(','));
        let journal = Raft::<Journal>::new(node, voters.split(','));
        let _voters = [
            register.voter(dir.join("register")).heartbeat(HEARTBEAT).log_size(LOG_SIZE).start().await?,
            journal.voter(dir.join("journal")).heartbeat(HEARTBEAT).log_size(LOG_SIZE).start().await?,
        ];
        Ok(Self { register, journal, _voters })
    }

    /// Returns the length of the journal after the last write.
    pub async fn append(&self, numbers: Range<u64>) -> Result<usize> {
        let mut length = 0;
        for number in numbers {
            length = self.journal.write(&Entry::new(number), TIMEOUT).await?;
        }
        Ok(length)
    }

    /// Appends consecutive numbers. Returns the next number, and the numbers whose outcome is unknown.
    pub fn append_until(&self, from: u64, stop: Stop) -> impl Future<Output = Result<Value>> + use<> {
        let journal = self.journal.clone();
        async move {
            let mut next = from;
            let mut unknown = Vec::new();
            while !stop.get() {
                match journal.write(&Entry::new(next), TIMEOUT).await {
                    Ok(_) => {}
                    Err(error) if error.is_outcome_unknown() => unknown.push(next),
                    Err(error) => return Err(error.into()),
                }
                next += 1;
            }
            Ok(json!({ "next": next, "unknown": unknown }))
        }
    }

    pub async fn read(&self) -> Result<Vec<u64>> {
        Ok(self.journal.read(&(), TIMEOUT).await?)
    }

    pub async fn status(&self) -> [Status; 2] {
        let timeout = 5 * HEARTBEAT;
        tokio::join!(self.journal.voters().status(timeout), self.register.voters().status(timeout)).into()
    }
}
