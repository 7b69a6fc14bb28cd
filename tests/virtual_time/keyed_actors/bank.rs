//! A cluster whose nodes host accounts and send requests to them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::TaskSet;
use actix_memberlist::{Cluster, Config};
use actix_memberlist_services::{Keyed, KeyedError, MemoryLeaseStore, Services};
use memberlist_tests::campaign::put;
use memberlist_tests::{World, addr, secs, seed};
use tokio::time::{Instant, sleep};

use super::account::{Account, Branch, Deposit};
use super::lease_store::FaultyLeaseStore;
use super::ledger::Ledger;
use super::storage::{FencingBug, Storage};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum PlacementMode {
    BestEffort,
    Fenced,
}

pub const BOTH_MODES: [PlacementMode; 2] = [PlacementMode::BestEffort, PlacementMode::Fenced];

/// A node instance and its application.
pub struct Process {
    pub node: Cluster,
    pub services: Services,
    pub program: TaskSet,
    pub accounts: Keyed,
    pub branch: Branch,
    pub lease_store: FaultyLeaseStore,
}

pub struct Bank {
    pub world: World,
    pub mode: PlacementMode,
    /// The latest instance at each address.
    pub processes: Vec<Rc<Process>>,
    pub storage: Storage,
    pub ledger: Rc<RefCell<Ledger>>,
    pub lease_store: MemoryLeaseStore,
}

impl Bank {
    /// Starts a bank of `n` nodes, and waits until all slots are open. The ledger requires at most one active
    /// actor per key.
    pub async fn open(seed: u64, mode: PlacementMode, n: usize) -> Self {
        Self::with_bug(seed, mode, n, None).await
    }

    pub async fn with_bug(seed: u64, mode: PlacementMode, n: usize, bug: Option<FencingBug>) -> Self {
        let mut bank = Self {
            world: World::new(seed, Config::lan()).unrecorded(),
            mode,
            processes: Vec::new(),
            storage: Storage::start(bug),
            ledger: Rc::new(RefCell::new(Ledger { is_exclusive: true, ..Ledger::default() })),
            lease_store: MemoryLeaseStore::default(),
        };
        bank.start(0..n).await;
        sleep(secs(5)).await;
        assert_eq!(bank.open_slots(), 1024);
        bank
    }

    /// Starts nodes at these addresses concurrently. The new nodes join the running nodes.
    pub async fn start(&mut self, nodes: impl IntoIterator<Item = usize>) {
        let nodes: Vec<_> = nodes.into_iter().collect();
        let mut seed_nodes = self.running();
        seed_nodes.extend(nodes.first());
        let seeds: Vec<_> = seed_nodes.into_iter().map(seed).collect();

        let starts = nodes.iter().map(|i| self.start_process(*i, &seeds));
        let started = futures_util::future::join_all(starts).await;
        for (i, process) in nodes.into_iter().zip(started) {
            put(&mut self.processes, i, Rc::new(process));
        }
    }

    async fn start_process(&self, i: usize, seeds: &[String]) -> Process {
        let node =
            self.world.builder(i).seeds(seeds.join(",")).start().await.expect("the node failed to start");
        let services = Services::start(&node).await.expect("the registry failed to start");
        let branch = Branch {
            node: i,
            storage: self.storage.clone(),
            ledger: self.ledger.clone(),
            faults: Rc::default(),
        };
        let program = TaskSet::start();
        let lease_store = FaultyLeaseStore::new(&self.lease_store);

        let account_branch = branch.clone();
        let builder = match self.mode {
            PlacementMode::BestEffort => services
                .keyed("account", async move |key| Account::load(account_branch.clone(), key, None).await),
            PlacementMode::Fenced => {
                services.fenced(lease_store.clone()).keyed("account", async move |key, token| {
                    Account::load(account_branch.clone(), key, Some(token.into())).await
                })
            }
        };
        let accounts = program
            .run(async { Account::describe(builder).start().expect("failed to host the accounts") })
            .await
            .unwrap();
        Process { node, services, program, accounts, branch, lease_store }
    }

    /// Returns the indices of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.processes.len()).filter(|i| self.processes[*i].node.is_running()).collect()
    }

    pub fn open_slots(&self) -> usize {
        self.running()
            .iter()
            .filter_map(|i| self.processes[*i].accounts.stats())
            .map(|stats| stats.open_slots)
            .sum()
    }

    /// Returns the owner of a key, according to the first running node.
    pub fn owner(&self, key: &str) -> usize {
        let node =
            self.processes[self.running()[0]].accounts.at(key).node().expect("the key should have a host");
        node.name()[1..].parse().expect("the node name should end in its index")
    }

    /// Kills a process without a graceful leave.
    pub async fn kill(&self, i: usize) {
        let process = &self.processes[i];
        process.program.set_paused(true);
        self.world.network.continue_process(addr(i));
        process.node.shutdown().await;
        process.program.kill();
        self.ledger.borrow_mut().process_ended(i);
    }

    pub async fn leave(&self, i: usize) {
        self.processes[i].node.leave(secs(10)).await.expect("leave failed");
        self.kill(i).await;
    }

    /// Pauses a process, like SIGSTOP, or resumes it.
    pub fn set_stopped(&self, i: usize, is_stopped: bool) {
        self.processes[i].program.set_paused(is_stopped);
        if is_stopped {
            self.world.network.stop(addr(i))
        } else {
            self.world.network.continue_process(addr(i))
        }
    }

    /// Panics if the ledger has recorded a violation.
    pub fn check(&self) {
        let mut violations = self.ledger.borrow().check(&self.storage.tables.borrow());
        violations.truncate(5);
        assert!(violations.is_empty(), "{:?}: {violations:#?}", self.mode);
    }
}

impl Process {
    /// Sends a deposit to an account, and records the result in the ledger.
    pub fn deposit(
        &self,
        key: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Option<u64>, KeyedError>> + use<> {
        let ledger = self.branch.ledger.clone();
        let id = ledger.borrow_mut().ask(key, timeout);
        let response = self.accounts.at(key).ask(&Deposit(id), timeout);
        async move {
            let result = response.await;
            ledger.borrow_mut().requests[id as usize].result = Some((Instant::now(), result.clone()));
            result
        }
    }
}

/// Returns `n` keys, starting with `user-0`.
pub fn keys(n: usize) -> impl Iterator<Item = String> + Clone {
    (0..n).map(|i| format!("user-{i}"))
}
