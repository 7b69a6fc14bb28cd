//! The state of a scheduled job on one replica, which is either the job's owner or a standby.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant, UNIX_EPOCH};

use actix_memberlist::internal::now;
use actix_memberlist::{Cluster, NodeId, Stopped, WeakCluster};

use super::builder::JobSettings;
use super::monitor::Monitor;
use super::pause::Pause;
use super::record::Record;
use super::schedule::Schedule;
use super::store::{Loaded, Store};
use super::time::{Millis, millis};
use crate::singleton::job::RunCounter;

/// The maximum time between two reads of the job's progress record. It is well below the default for
/// `overdue_after`, so that a stale record does not make the job look overdue.
pub(super) const MAX_READ_INTERVAL: Duration = Duration::from_secs(15);
const MIN_READ_INTERVAL: Duration = Duration::from_millis(100);

/// If the job sets `overdue_after`, a standby reads the record this many times within that duration.
const READS_PER_ALLOWANCE: u32 = 4;

pub(super) struct Job {
    pub(super) node: WeakCluster,
    pub(super) settings: JobSettings,
    /// This replica's configured schedule, as a string. The job's record stores schedules in the same form.
    pub(super) schedule_text: String,
    pub(super) store: Store,
    pub(super) monitor: Monitor,
    pub(super) run_counter: RunCounter,
    pub(super) scheduled_at: Instant,
    /// The result of the job's last run on this replica, if it has not been saved yet. The result is kept
    /// even after the lease is lost. Otherwise a short lease store outage would cause a completed run to be
    /// repeated.
    pub(super) unsaved: RefCell<Option<Record>>,
    pub(super) has_seen_record: Cell<bool>,
    /// The latest pause that this replica has read. It restores the pause if the store loses the record.
    pause: Cell<Option<Pause>>,
    /// The occurrence that was being run or retried when the record was last read.
    pub(super) open_occurrence: Cell<Option<Millis>>,
    /// Whether this replica currently owns the job, through a claim or a lease.
    pub(super) is_owner: Cell<bool>,
}

impl Job {
    /// Creates the state, logs the schedule, and publishes a first status.
    pub(super) fn new(node: &Cluster, settings: JobSettings, store: Store) -> Self {
        let job = Self {
            node: node.downgrade(),
            schedule_text: settings.schedule.to_string(),
            store,
            monitor: Monitor::new(node, &settings),
            run_counter: RunCounter::new(node, &settings.name),
            scheduled_at: now(),
            unsaved: RefCell::default(),
            has_seen_record: Cell::new(false),
            pause: Cell::new(None),
            open_occurrence: Cell::new(None),
            is_owner: Cell::new(false),
            settings,
        };
        job.monitor.announce(&job.settings.schedule, wall_clock(node));

        // The job must become overdue even if its record can never be read.
        let placeholder = Record::new(job.schedule_text.clone(), wall_clock(node));
        job.update_status(&placeholder);
        job
    }

    pub(super) fn running_node(&self) -> Result<Cluster, Stopped> {
        self.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)
    }

    pub(super) fn node_id(&self) -> Result<NodeId, Stopped> {
        let view = self.running_node()?.view();
        Ok(view.local().id.clone())
    }

    pub(super) fn wall_clock(&self) -> Result<Millis, Stopped> {
        Ok(wall_clock(&self.running_node()?))
    }

    pub(super) fn has_unsaved_result(&self) -> bool {
        self.unsaved.borrow().is_some()
    }

    /// Returns the schedule stored in the job's record. It can differ from this replica's schedule during a
    /// deploy that changes the schedule. If this release cannot parse it, this replica's schedule applies.
    pub(super) fn schedule_in_force(&self, record: &Record) -> Cow<'_, Schedule> {
        if record.schedule != self.schedule_text
            && let Ok(stored_schedule) = record.schedule.parse()
        {
            return Cow::Owned(stored_schedule);
        }
        Cow::Borrowed(&self.settings.schedule)
    }

    /// Updates the job's status and metrics from `record`.
    pub(super) fn update_status(&self, record: &Record) {
        let schedule = self.schedule_in_force(record);
        let now = self.wall_clock().unwrap_or_default();
        self.monitor.update_status(record, &schedule, now);
    }

    /// Saves any unsaved result of the last run, and loads the job's record. Updates this replica's state, status
    /// and metrics from that record. Returns `None` if the store fails, which is logged, or if the node has stopped.
    pub(super) async fn sync(&self) -> Option<Loaded> {
        let mut loaded = match self.save_result_and_load().await {
            Ok(loaded) => loaded,
            Err(error) => {
                self.monitor.store_failed(&error);
                return None;
            }
        };
        self.monitor.store_succeeded();

        if let Some(record) = &mut loaded.record {
            self.restore_pause(record);
            self.has_seen_record.set(true);
            self.open_occurrence.set(record.open_occurrence());

            self.update_status(record);
            let now = self.wall_clock().ok()?;
            self.monitor.compare_clock(record, now);
        }
        Some(loaded)
    }

    /// Keeps the later of the record's pause and the remembered pause in both places.
    fn restore_pause(&self, record: &mut Record) {
        let latest_pause = record.pause.max(self.pause.get());
        record.pause = latest_pause;
        self.pause.set(latest_pause);
    }

    /// Loads the record, after merging any unsaved result into it. Each attempt to save is followed by another load,
    /// which either returns the final record or provides the version for the next attempt.
    async fn save_result_and_load(&self) -> Result<Loaded, String> {
        loop {
            let stored = self.store.load().await?;
            let Some(result) = self.unsaved.borrow().clone() else { return Ok(stored) };

            let merged = match stored.record.clone() {
                // The result derives from an earlier read, so it lacks any gap that has been found since.
                Some(record) => Record { gap: record.gap, ..record.merge(result.clone()) },
                None => result.clone(),
            };
            let is_unchanged = stored.record.as_ref() == Some(&merged);
            let is_saved = is_unchanged || self.store.save(stored.version, &merged).await?;
            if is_saved {
                // A newer result may have arrived during the save, and must stay.
                self.unsaved.borrow_mut().take_if(|unsaved| *unsaved == result);
            }
        }
    }

    /// Rereads the job's record periodically to keep the metrics of a standby replica up to date. Returns
    /// when the node stops.
    pub(super) async fn follow_record(&self) -> Stopped {
        let interval = match self.settings.overdue_after {
            Some(allowance) => (allowance / READS_PER_ALLOWANCE).clamp(MIN_READ_INTERVAL, MAX_READ_INTERVAL),
            None => MAX_READ_INTERVAL,
        };

        while self.running_node().is_ok() {
            if !self.is_owner.get() {
                self.sync().await;
            }
            self.store.changed(interval).await;
        }
        Stopped
    }
}

fn wall_clock(node: &Cluster) -> Millis {
    let since_1970 = node.now().duration_since(UNIX_EPOCH).unwrap_or_default();
    millis(since_1970)
}
