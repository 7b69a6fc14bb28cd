//! The application of the simulated year: one nightly job that a test can make slow or faulty.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::resume_unwind;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, MapOptions};
use actix_memberlist_services::{
    FencingToken, LeaseStore, LeaseStoreError, MemoryLeaseStore, Run, Schedule, ScheduledJob, Services,
};
use memberlist_tests::campaign::narrate;
use memberlist_tests::ms;
use memberlist_tests::run_ledger::{Ending, RunLedger};
use tokio::time::sleep;

pub const NAME: &str = "billing";

/// The job causes no crash, but each of the up to three faults of a night can look like one.
const CRASH_RETRIES: u32 = 3;

const MANUAL_RUN: Duration = ms(2500);

/// Where the job keeps its record.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Storage {
    /// A persisted shared map.
    SharedMap,
    LeaseStore,
}

/// How the runs behave from now on.
#[derive(Default)]
pub struct Behavior {
    pub duration: Cell<Duration>,
    /// Whether a run gives up when a stop is requested.
    pub obeys_stop: Cell<bool>,
    /// The number of upcoming runs that will panic.
    pub panics: Cell<u32>,
    /// The occurrences whose runs all return an error.
    pub failing: RefCell<BTreeSet<SystemTime>>,
}

/// The state that all replicas share.
pub struct Billing {
    pub storage: Storage,
    pub behavior: Behavior,
    pub ledger: RunLedger,
    pub manual_runs: RunLedger,
    /// The replicas that cannot reach the lease store.
    pub cut_from_lease_store: RefCell<Vec<SocketAddr>>,
    lease_store: MemoryLeaseStore,
    /// Persistent volumes with their latest users, in the order in which they were mounted.
    disks: RefCell<Vec<(Cluster, MemoryStore)>>,
}

impl Billing {
    pub fn new(storage: Storage) -> Rc<Self> {
        Rc::new(Self {
            storage,
            behavior: Behavior::default(),
            ledger: RunLedger::default(),
            manual_runs: RunLedger::default(),
            cut_from_lease_store: RefCell::default(),
            lease_store: MemoryLeaseStore::default(),
            disks: RefCell::default(),
        })
    }

    pub fn app(self: &Rc<Self>) -> impl AsyncFn(Cluster) + use<> {
        let billing = self.clone();
        async move |node| billing.clone().schedule_on(node).await.detach()
    }

    async fn schedule_on(self: Rc<Self>, node: Cluster) -> ScheduledJob {
        let services = Services::start(&node).await.unwrap();
        let schedule = Schedule::cron("30 2 * * *").unwrap().in_zone("Europe/Berlin").unwrap();

        let job = match self.storage {
            Storage::SharedMap => {
                let options = MapOptions::new().persist_in_memory(self.mount_disk(&node));
                let builder =
                    services.schedule(NAME, schedule).crash_retries(CRASH_RETRIES).progress_options(options);
                builder.start(async move |run| self.work(&node, run, None).await).await
            }
            Storage::LeaseStore => {
                let connection = Connection { billing: self.clone(), from: node.view().local().addr };
                let builder =
                    services.fenced(connection).schedule(NAME, schedule).crash_retries(CRASH_RETRIES);
                builder.start(async move |run, token| self.work(&node, run, Some(token)).await).await
            }
        };
        job.unwrap()
    }

    /// Returns the replica's own disk after a restart in place. A new replica gets the free disk that was mounted
    /// last, so that the replicas have their latest files after an outage.
    fn mount_disk(&self, node: &Cluster) -> MemoryStore {
        let mut disks = self.disks.borrow_mut();
        let has_same_name = |user: &Cluster| user.view().local().name() == node.view().local().name();
        let own_disk = disks.iter().position(|(user, _)| has_same_name(user));
        let free_disk = disks.iter().rposition(|(user, _)| !user.is_running());

        let disk = match own_disk.or(free_disk) {
            Some(position) => {
                let (_previous_user, disk) = disks.remove(position);
                disk
            }
            None => MemoryStore::new(),
        };
        disks.push((node.clone(), disk.clone()));
        disk
    }

    async fn work(&self, node: &Cluster, run: Run, token: Option<FencingToken>) -> Result<(), &'static str> {
        if run.is_manual() {
            let active = self.manual_runs.start(node, run.scheduled_for(), token.map(u64::from));
            narrate(|| format!("manual {:?}", self.manual_runs.active().unwrap()));
            sleep(MANUAL_RUN).await;
            active.end(Ending::Completed);
            return Ok(());
        }

        let Behavior { duration, obeys_stop, panics, failing } = &self.behavior;
        let active = self.ledger.start(node, run.scheduled_for(), token.map(u64::from));
        narrate(|| format!("{:?}, attempt {}", self.ledger.active().unwrap(), run.attempt()));
        tokio::select! {
            biased;
            () = sleep(duration.get()) => {}
            () = run.stop_requested(), if obeys_stop.get() => return Err("a stop was requested"),
        }

        if failing.borrow().contains(&run.scheduled_for()) {
            active.end(Ending::Failed);
            return Err("the payment provider is down");
        }
        if panics.get() > 0 {
            panics.update(|count| count - 1);
            active.end(Ending::Panicked);
            // Unlike `panic!`, this does not print each panic.
            resume_unwind(Box::new("an invoice has no customer"));
        }

        active.end(Ending::Completed);
        narrate(|| format!("completed on {}", node.view().local().id));
        Ok(())
    }
}

/// One replica's connection to the lease store.
struct Connection {
    billing: Rc<Billing>,
    from: SocketAddr,
}

impl Connection {
    /// Carries a request or a reply. A write whose reply fails has taken effect.
    async fn transmit(&self) -> Result<(), LeaseStoreError> {
        sleep(ms(1)).await;
        if self.billing.cut_from_lease_store.borrow().contains(&self.from) {
            return Err("the lease store is unreachable".into());
        }
        Ok(())
    }
}

impl LeaseStore for Connection {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        self.transmit().await?;
        let row = self.billing.lease_store.read(name).await;
        self.transmit().await?;
        row
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        self.transmit().await?;
        let is_written = self.billing.lease_store.compare_and_swap(name, number, value).await;
        self.transmit().await?;
        is_written
    }
}
