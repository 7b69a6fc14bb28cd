//! The shared values of the deploy campaign: a map, a set, a cell and a counter, with their traffic and their audits.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::shared_values::{FlushReport, SyncState};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::{Deploy, DeployOrder, Replica, TestCluster};
use actix_memberlist::{
    Cluster, LeaveReport, MapOptions, SendError, ShareError, SharedCell, SharedCounter, SharedMap, SharedSet,
};
use futures_util::future::join_all;
use memberlist_tests::campaign::{narrate, spawn};
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::campaign::stops_all_first;
use super::value_ledger::{CopyRecord, Loss, Required, ValueLedger};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Map,
    Set,
    Cell,
    Counter,
}

#[derive(Clone, Copy, Debug)]
pub enum Version {
    Old,
    New,
}

#[derive(Clone, Copy, Debug)]
struct Settings {
    kind: Kind,
    is_persisted: bool,
    /// The TTLs, indexed by [`Version`].
    ttls: [Option<Duration>; 2],
}

/// The settings of the shared values, drawn from a seed.
#[derive(Debug)]
pub struct Plan {
    values: Vec<Settings>,
    /// The time between the start of a new replica and the opening of its values.
    opening_delay: Duration,
    pub bystanders: usize,
    /// Whether all replicas stop and restart after the deploy.
    has_outage: bool,
}

impl Plan {
    pub fn draw(rng: &mut Xoshiro256PlusPlus) -> Self {
        let mut values = Vec::new();
        for kind in [Kind::Map, Kind::Set, Kind::Cell, Kind::Counter] {
            let choices = [None, None, Some(secs(2)), Some(secs(6)), Some(secs(30))];
            let ttls = [(); 2].map(|()| choices.choose(rng).unwrap().filter(|_| kind != Kind::Counter));
            // Some seeds have no value, so that the keyed actors are also tested without the delay of an opening.
            if rng.random_ratio(3, 5) {
                values.push(Settings { kind, is_persisted: rng.random(), ttls });
            }
        }
        let uses_defaults = rng.random_ratio(1, 2);
        if uses_defaults {
            for settings in &mut values {
                *settings = Settings { kind: settings.kind, is_persisted: false, ttls: [None; 2] };
            }
        }

        Self {
            values,
            opening_delay: if rng.random_ratio(1, 4) {
                ms(rng.random_range(1..3000))
            } else {
                Duration::ZERO
            },
            // With 40 bystanders, a node that opens a value does not query all members concurrently.
            bystanders: match rng.random_range(0..40) {
                0 => 40,
                1..=4 => 2,
                _ => 0,
            },
            has_outage: rng.random_ratio(1, 3),
        }
    }

    /// Returns why this deploy of `replicas` replicas may lose a value, or `None` if it must not.
    pub fn excuse(&self, deploy: &Deploy, replicas: usize) -> Option<&'static str> {
        // The last holder waits for at least an eighth of the grace period, and an opening takes some round trips.
        let time = deploy.ready_delay + deploy.grace_period / 8 - ms(50);
        if stops_all_first(deploy, replicas) {
            Some("no successor")
        } else {
            (self.opening_delay > time).then_some("the successor opens too late")
        }
    }
}

#[derive(Clone)]
enum Handle {
    Map(SharedMap<u32, u64>),
    Set(SharedSet<u32>),
    Cell(SharedCell<u64>),
    Counter(SharedCounter),
}

/// Evaluates an expression with whichever handle this is.
macro_rules! with_any {
    ($handle:expr, |$any:ident| $expression:expr) => {
        match $handle {
            Handle::Map($any) => $expression,
            Handle::Set($any) => $expression,
            Handle::Cell($any) => $expression,
            Handle::Counter($any) => $expression,
        }
    };
}

impl Handle {
    async fn open(node: &Cluster, kind: Kind, name: &str, options: MapOptions) -> Result<Self, ShareError> {
        Ok(match kind {
            Kind::Map => Self::Map(node.shared_map_with(name, options).await?),
            Kind::Set => Self::Set(node.shared_set_with(name, options).await?),
            Kind::Cell => Self::Cell(node.shared_cell_with(name, options).await?),
            Kind::Counter => Self::Counter(node.shared_counter_with(name, options).await?),
        })
    }

    /// Looks up a key. An element of a set is its own value. A cell and a counter have only the key 0.
    fn get(&self, key: u32) -> Option<u64> {
        match self {
            Self::Map(map) => map.get(&key),
            Self::Set(set) => set.contains(&key).then_some(key.into()),
            Self::Cell(cell) => cell.get(),
            Self::Counter(counter) => Some(counter.get().try_into().unwrap()),
        }
    }

    fn keys(&self) -> Vec<u32> {
        match self {
            Self::Map(map) => map.to_vec().into_iter().map(|(key, _)| key).collect(),
            Self::Set(set) => set.to_vec(),
            Self::Cell(_) | Self::Counter(_) => {
                self.get(0).filter(|value| *value > 0).map(|_| 0).into_iter().collect()
            }
        }
    }

    fn write(&self, key: u32, value: Option<u64>) -> Result<(), ShareError> {
        match (self, value) {
            (Self::Map(map), Some(value)) => map.insert(key, value),
            (Self::Map(map), None) => map.remove(&key),
            (Self::Set(set), Some(_)) => set.insert(key),
            (Self::Set(set), None) => set.remove(&key),
            (Self::Cell(cell), Some(value)) => cell.set(value),
            (Self::Cell(cell), None) => cell.clear(),
            (Self::Counter(counter), amount) => counter.add(amount.unwrap().try_into().unwrap()),
        }
    }

    async fn flush(&self) -> FlushReport {
        with_any!(self, |any| any.flush(secs(1)).await)
    }

    fn sync_state(&self) -> SyncState {
        with_any!(self, |any| any.sync_state())
    }
}

/// A value that is open on one replica.
#[derive(Clone)]
struct OpenCopy {
    /// The copy's index in the ledger.
    number: usize,
    node: Cluster,
    handle: Handle,
}

struct Value {
    name: String,
    settings: Settings,
    copies: RefCell<Vec<OpenCopy>>,
    ledger: RefCell<ValueLedger>,
}

impl Value {
    fn running(&self) -> Vec<OpenCopy> {
        self.copies.borrow_mut().retain(|copy| copy.node.is_running());
        self.copies.borrow().clone()
    }

    fn fail(&self, violation: String) {
        self.ledger.borrow_mut().violations.push(violation);
    }

    fn forbid(&self, when: &str, losses: impl IntoIterator<Item = Loss>) {
        for loss in losses {
            self.fail(format!("{when}, {}", loss.text));
        }
    }

    fn is_named_in(&self, reports: &[LeaveReport]) -> bool {
        reports.iter().any(|report| report.lost_maps.contains(&self.name))
    }
}

/// A persistent volume. A new replica gets the oldest unused volume, so it may start from outdated files.
struct Disk {
    user: Cluster,
    /// One file per value.
    files: Vec<MemoryStore>,
}

/// The shared values of a run, on all replicas.
pub struct Values {
    pub plan: Plan,
    cluster: TestCluster,
    values: Vec<Value>,
    disks: RefCell<Vec<Disk>>,
    opening_delay: Cell<Duration>,
    /// Why values may be lost from now on.
    excuse: Cell<Option<&'static str>>,
    rng: RefCell<Xoshiro256PlusPlus>,
    next_number: Cell<u32>,
    complete_flushes: Cell<u64>,
}

impl Values {
    pub fn new(cluster: &TestCluster) -> Rc<Self> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(cluster.seed().rotate_left(32) ^ 1);
        let plan = Plan::draw(&mut rng);
        let values = plan.values.iter().map(|settings| {
            let mut ledger = ValueLedger::default();
            ledger.shortest_ttl = settings.ttls.into_iter().flatten().min();
            let name = format!("{:?}", settings.kind);
            Value { name, settings: *settings, copies: RefCell::default(), ledger: RefCell::new(ledger) }
        });
        Rc::new(Self {
            values: values.collect(),
            plan,
            cluster: cluster.clone(),
            disks: RefCell::default(),
            opening_delay: Cell::default(),
            excuse: Cell::default(),
            rng: RefCell::new(rng),
            next_number: Cell::new(1),
            complete_flushes: Cell::default(),
        })
    }

    /// Adds the shared values to an application.
    pub fn beside<T, A: AsyncFn(Cluster) -> T>(
        self: &Rc<Self>,
        app: A,
        version: Version,
    ) -> impl AsyncFn(Cluster) -> T + use<T, A> {
        let this = self.clone();
        async move |node| {
            let result = app(node.clone()).await;

            let this = this.clone();
            let delay = this.opening_delay.get();
            let files = this.mount_disk(&node);
            let open_all = async move {
                let values = this.values.iter().zip(files);
                join_all(values.map(|(value, file)| this.open(value, &node, version, file))).await;
            };
            if delay.is_zero() {
                open_all.await;
            } else {
                spawn(async move {
                    sleep(delay).await;
                    open_all.await;
                });
            }
            result
        }
    }

    fn mount_disk(&self, node: &Cluster) -> Vec<MemoryStore> {
        let mut disks = self.disks.borrow_mut();
        if let Some(disk) = disks.iter_mut().find(|disk| !disk.user.is_running()) {
            disk.user = node.clone();
            return disk.files.clone();
        }
        let files: Vec<_> = self.values.iter().map(|_| MemoryStore::new()).collect();
        disks.push(Disk { user: node.clone(), files: files.clone() });
        files
    }

    async fn open(&self, value: &Value, node: &Cluster, version: Version, file: MemoryStore) {
        let ttl = value.settings.ttls[version as usize];
        let mut options = MapOptions::new();
        if let Some(ttl) = ttl {
            options = options.ttl(ttl);
        }
        if value.settings.is_persisted {
            options = options.persist_in_memory(file);
        }

        let expired_before =
            |copy: &OpenCopy| value.ledger.borrow().expired_before(copy.number, self.cluster.now());
        let expired_everywhere = value.running().iter().map(expired_before).min().flatten();

        let name = format!("{} on {}", value.name, node.view().local().id);
        let handle = match Handle::open(node, value.settings.kind, &value.name, options).await {
            Ok(handle) => handle,
            Err(ShareError::Send(SendError::Leaving | SendError::Stopped)) => return,
            Err(error) => return value.fail(format!("cannot open {name}: {error}")),
        };
        narrate(|| format!("{name} is open: {version:?}, {:?}", handle.sync_state()));

        let mut record = CopyRecord::default();
        record.name = name;
        record.ttl = ttl;
        let is_filled = handle.sync_state() == SyncState::Synced && self.excuse.get().is_none();
        if is_filled {
            record.filled_after = expired_everywhere;
        }
        let number = value.ledger.borrow().copies.len();
        value.ledger.borrow_mut().copies.push(record);

        let copy = OpenCopy { number, node: node.clone(), handle };
        value.copies.borrow_mut().push(copy.clone());
        let required = self.required_of(&copy, Required::Nothing);
        let losses = self.check_all(value, &copy, required);
        value.forbid("after the opening", losses);
    }

    /// Returns the writes that a copy must have during the deploy. If losses are excused, that is `despite_losses`.
    fn required_of(&self, copy: &OpenCopy, despite_losses: Required) -> Required {
        let has_left = copy.node.view().local().state.is_gone();
        match self.excuse.get() {
            _ if has_left || !copy.handle.sync_state().is_synced() => Required::Nothing,
            Some(_) => despite_losses,
            None => Required::Flushed,
        }
    }

    fn check(&self, value: &Value, copy: &OpenCopy, key: u32, required: Required) -> Option<Loss> {
        let found = copy.handle.get(key);
        let mut ledger = value.ledger.borrow_mut();
        match value.settings.kind {
            Kind::Counter => ledger.check_sum(copy.number, found.unwrap(), required).err(),
            _ => ledger.check_lookup(copy.number, key, found, required, self.cluster.now()).err(),
        }
    }

    fn check_all(&self, value: &Value, copy: &OpenCopy, required: Required) -> Vec<Loss> {
        let mut keys: BTreeSet<_> = value.ledger.borrow().keys().into_iter().collect();
        keys.extend(copy.handle.keys());
        keys.into_iter().filter_map(|key| self.check(value, copy, key, required)).collect()
    }

    /// Writes or removes a new or an existing key. Returns the key if the write was acknowledged.
    fn write(&self, value: &Value, copy: &OpenCopy) -> Option<u32> {
        let number = self.next_number.get();
        self.next_number.set(number + 1);

        let mut rng = self.rng.borrow_mut();
        let keys = value.ledger.borrow().keys();
        let existing = keys.choose(&mut rng).copied().unwrap_or(number);
        let (key, written) = match (value.settings.kind, rng.random_range(0..4)) {
            // A cell without a value has nothing to clear.
            (Kind::Cell, 0) if copy.handle.get(0).is_some() => (0, None),
            (Kind::Cell | Kind::Counter, _) => (0, Some(number.into())),
            (Kind::Map | Kind::Set, 0) => (existing, None),
            (Kind::Map, 1) => (existing, Some(number.into())),
            (Kind::Map | Kind::Set, _) => (number, Some(number.into())),
        };

        match copy.handle.write(key, written) {
            Ok(()) => value.ledger.borrow_mut().record(copy.number, key, written, self.cluster.now()),
            Err(ShareError::Send(SendError::Leaving | SendError::Stopped)) => return None,
            Err(error) => value.fail(format!("a write to {} failed: {error}", value.name)),
        }
        narrate(|| format!("{}: {key} = {written:?}", value.ledger.borrow().copies[copy.number].name));

        let required = self.required_of(copy, Required::Nothing);
        let loss = self.check(value, copy, key, required);
        value.forbid("after its own write", loss);
        Some(key)
    }

    /// Flushes a copy, and then looks the key up on all replicas.
    async fn flush_and_look_up(self: Rc<Self>, value: usize, writer: OpenCopy, key: u32) {
        let value = &self.values[value];
        // The current time would also cover a write that follows the start of the flush in the same instant.
        let last_write = value.ledger.borrow().copies[writer.number].last_write;
        let report = writer.handle.flush().await;
        narrate(|| format!("{}: {report:?}", value.ledger.borrow().copies[writer.number].name));
        if !report.is_complete() || !report.unreachable.is_empty() {
            return;
        }
        let mut ledger = value.ledger.borrow_mut();
        let flushed_until = &mut ledger.copies[writer.number].flushed_until;
        *flushed_until = last_write.max(*flushed_until);
        drop(ledger);
        self.complete_flushes.update(|count| count + 1);
        for copy in value.running() {
            let required = self.required_of(&copy, Required::FlushedBy(writer.number));
            value.forbid("after a flush", self.check(value, &copy, key, required));
        }
    }

    /// Makes one write through a random copy, and sometimes flushes it.
    fn send_request(self: &Rc<Self>) {
        let Some(position) = (0..self.values.len()).choose(&mut self.rng.borrow_mut()) else { return };
        let value = &self.values[position];
        let mut copies = value.running();
        // A write on a node that has not joined may expire before it reaches a peer.
        copies.retain(|copy| value.settings.ttls == [None; 2] || copy.handle.sync_state().is_synced());
        let Some(copy) = copies.choose(&mut self.rng.borrow_mut()) else { return };
        if let Some(key) = self.write(value, copy)
            && self.rng.borrow_mut().random_ratio(1, 3)
        {
            spawn(self.clone().flush_and_look_up(position, copy.clone(), key));
        }
    }

    /// Makes the first writes, and waits until they have spread.
    pub async fn fill(self: &Rc<Self>) {
        for _ in 0..10 * self.values.len() {
            self.send_request();
            sleep(ms(1)).await;
        }
        sleep(ms(50)).await;
    }

    /// Writes while `is_on`, also through replicas that are starting or leaving. Most writes fall into those phases.
    pub async fn send_traffic(self: Rc<Self>, is_on: Rc<Cell<bool>>) {
        while is_on.get() && !self.values.is_empty() {
            let is_changing = !self.cluster.replicas().iter().all(Replica::is_ready);
            if is_changing || self.rng.borrow_mut().random_ratio(1, 4) {
                self.send_request();
            }
            let delay = ms(self.rng.borrow_mut().random_range(1..60));
            sleep(delay).await;
        }
    }

    /// Records that this node is about to crash.
    pub fn note_crash(&self, node: &Cluster) {
        for value in &self.values {
            for copy in
                value.running().iter().filter(|copy| copy.node.view().local().id == node.view().local().id)
            {
                value.ledger.borrow_mut().copies[copy.number].has_crashed = true;
            }
        }
    }

    pub fn begin_deploy(&self, deploy: &Deploy) {
        self.opening_delay.set(self.plan.opening_delay);
        self.excuse.set(self.plan.excuse(deploy, self.cluster.replicas().len()));
    }

    /// Compares all copies with the ledger, after the deploy and its traffic have ended.
    pub fn audit(&self, reports: &[LeaveReport]) -> Outcome {
        let excuse = self.excuse.get();
        let mut lost_values = 0;
        for value in &self.values {
            let copies = value.running();
            let synced = copies.iter().filter(|copy| copy.handle.sync_state().is_synced()).count();
            assert_eq!(synced, self.cluster.replicas().len(), "{} is not synced on all replicas", value.name);

            let losses: Vec<_> =
                copies.iter().flat_map(|copy| self.check_all(value, copy, Required::Acknowledged)).collect();
            if !losses.is_empty() {
                lost_values += 1;
            }

            if value.is_named_in(reports) {
                assert!(excuse.is_some(), "a leave in a planned deploy reports {} as lost", value.name);
                assert!(!value.settings.is_persisted, "a leave reports the persisted {} as lost", value.name);
            } else if excuse.is_none() || !value.settings.is_persisted {
                // A persisted value may be on a disk that no replica uses now. `return_old_disks` checks those.
                value.forbid("without a report of the loss", losses);
            }
        }
        self.assert_no_violations();
        Outcome { excuse, lost_values, complete_flushes: self.complete_flushes.get() }
    }

    /// Starts a replica of the old release on each unused disk, as when retired hosts return with outdated files.
    pub async fn return_old_disks(self: &Rc<Self>) {
        self.opening_delay.set(Duration::ZERO);
        if self.values.iter().any(|value| value.settings.is_persisted) {
            let unused_disks = self.disks.borrow().len() - self.cluster.replicas().len();
            self.cluster.start(unused_disks, self.beside(async |_| (), Version::Old)).await;
            sleep(secs(1)).await;
            self.audit_persisted("after the return of the old disks");
        }
    }

    /// If the plan has an outage, stops all replicas right after some writes, and starts them again.
    pub async fn run_outage(self: &Rc<Self>, deploy: &Deploy) {
        if !self.plan.has_outage || self.values.is_empty() {
            return;
        }
        self.fill_without_flush().await;
        self.excuse.set(Some("an outage"));
        let mut outage = Deploy::default();
        (outage.order, outage.batch_size, outage.grace_period) =
            (DeployOrder::StopFirst, usize::MAX, deploy.grace_period);
        // A copy may still show a key whose removal arrives during the leave.
        let has_entries = |value: &&Value| {
            let mut keys = value.running().into_iter().flat_map(|copy| copy.handle.keys());
            keys.any(|key| !value.ledger.borrow().is_removed(key))
        };
        let doomed: Vec<_> = self
            .values
            .iter()
            .filter(|value| !value.settings.is_persisted && value.settings.ttls == [None; 2])
            .filter(has_entries)
            .collect();
        let reports = self.cluster.deploy(&outage, self.beside(async |_| (), Version::New)).await;
        narrate(|| format!("restarted: {reports:?}"));
        for value in doomed {
            assert!(
                value.is_named_in(&reports),
                "no leave reports that {} is lost in the outage",
                value.name
            );
        }
        sleep(secs(1)).await;
        self.audit_persisted("after the outage");
    }

    /// Makes writes that are neither saved nor replicated when this returns.
    async fn fill_without_flush(&self) {
        for _ in 0..3 {
            sleep(ms(1)).await;
            for value in &self.values {
                let copy = value.running().choose(&mut self.rng.borrow_mut()).unwrap().clone();
                self.write(value, &copy);
            }
        }
    }

    fn audit_persisted(&self, when: &str) {
        for value in self.values.iter().filter(|value| value.settings.is_persisted) {
            for copy in value.running() {
                let mut losses = self.check_all(value, &copy, Required::Acknowledged);
                // If a write has expired before an old disk could learn of it, that disk keeps the previous value.
                losses.retain(|loss| !(loss.has_expired && self.excuse.get().is_some()));
                value.forbid(when, losses);
            }
        }
        self.assert_no_violations();
    }

    fn assert_no_violations(&self) {
        for value in &self.values {
            let violations = &value.ledger.borrow().violations;
            assert!(
                violations.is_empty(),
                "{:?}: {:#?}",
                value.settings,
                &violations[..violations.len().min(3)]
            );
        }
    }
}

/// The outcome of a deploy for the shared values.
pub struct Outcome {
    pub excuse: Option<&'static str>,
    pub lost_values: u64,
    pub complete_flushes: u64,
}
