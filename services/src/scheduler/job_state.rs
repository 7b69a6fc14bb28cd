//! The state of a scheduled job on one replica, which is either the job's owner or a standby.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant, UNIX_EPOCH};

use actix_memberlist::internal::now;
use actix_memberlist::{Cluster, Stopped, WeakCluster};

use super::builder::JobSettings;
use super::monitor::Monitor;
use super::pause::Pause;
use super::record::Record;
use super::schedule::Schedule;
use super::store::{Store, Version};
use super::time::{Millis, millis};
use crate::singleton::job::RunCounter;

/// The maximum time between two reads of the job's progress record. It is well below the default for
/// `overdue_after`, so that a stale record does not make the job look overdue.
pub(super) const MAX_READ_INTERVAL: Duration = Duration::from_secs(15);
const MIN_READ_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Job {
    pub(super) node: WeakCluster,
    pub(super) settings: JobSettings,
    /// This replica's configured schedule, as a string. The job's record stores schedules in the same form.
    pub(super) schedule_text: String,
    pub(super) store: Store,
    pub(super) monitor: Monitor,
    pub(super) runs: RunCounter,
    pub(super) scheduled_at: Instant,
    /// The result of the job's last run on this replica, if it has not been saved yet. The result is kept
    /// even after the lease is lost. Otherwise a short lease store outage would cause a completed run to be
    /// repeated.
    pub(super) unsaved: RefCell<Option<Record>>,
    pub(super) has_seen_record: Cell<bool>,
    /// The latest pause that this replica has read. It restores a pause that an older version has dropped.
    pause: Cell<Option<Pause>>,
    /// The occurrence that was being run or retried when the record was last read.
    pub(super) open_occurrence: Cell<Option<Millis>>,
    /// Whether this replica currently owns the job, through a claim or a lease.
    pub(super) is_holder: Cell<bool>,
}

impl Job {
    pub(super) fn new(node: &Cluster, settings: JobSettings, store: Store) -> Self {
        let job = Self {
            node: node.downgrade(),
            schedule_text: settings.schedule.to_string(),
            store,
            monitor: Monitor::new(node, &settings),
            runs: RunCounter::new(node, &settings.name),
            scheduled_at: now(),
            unsaved: RefCell::default(),
            has_seen_record: Cell::new(false),
            pause: Cell::new(None),
            open_occurrence: Cell::new(None),
            is_holder: Cell::new(false),
            settings,
        };
        job.monitor.announce(&job.settings.schedule, wall_clock(node));
        // The job must become overdue even if its record can never be read.
        job.show(&Record::new(job.schedule_text.clone(), wall_clock(node)));
        job
    }

    pub(super) fn running_node(&self) -> Result<Cluster, Stopped> {
        self.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)
    }

    pub(super) fn now(&self) -> Result<Millis, Stopped> {
        Ok(wall_clock(&self.running_node()?))
    }

    /// Returns the schedule stored in the job's record. It can differ from this replica's schedule during a
    /// deploy that changes the schedule.
    pub(super) fn schedule_in_force(&self, record: &Record) -> Cow<'_, Schedule> {
        let other = (record.schedule != self.schedule_text).then(|| record.schedule.parse().ok()).flatten();
        other.map_or(Cow::Borrowed(&self.settings.schedule), Cow::Owned)
    }

    pub(super) fn show(&self, record: &Record) {
        self.monitor.show(record, &self.schedule_in_force(record), self.now().unwrap_or_default());
    }

    /// Returns the job's current progress record. Any unsaved result of the last run is saved first. If the
    /// store fails, logs the error and returns `None`.
    pub(super) async fn sync(&self) -> Option<(Version, Option<Record>)> {
        let (version, mut record) =
            self.save_result_and_load().await.inspect_err(|error| self.monitor.store_failed(error)).ok()?;
        self.monitor.store_succeeded();
        if let Some(record) = &mut record {
            record.pause = record.pause.max(self.pause.get());
            self.pause.set(record.pause);
            self.has_seen_record.set(true);
            self.open_occurrence.set(record.open_occurrence());
            self.show(record);
            self.monitor.compare_clock(record, self.now().ok()?);
        }
        Some((version, record))
    }

    async fn save_result_and_load(&self) -> Result<(Version, Option<Record>), String> {
        loop {
            let (version, stored) = self.store.load().await?;
            let Some(result) = self.unsaved.borrow().clone() else { return Ok((version, stored)) };
            let merged = match stored.clone() {
                Some(stored) => Record { gap: stored.gap, ..stored.merge(result.clone()) },
                None => result.clone(),
            };
            if stored.as_ref() == Some(&merged) || self.store.save(version, &merged).await? {
                self.unsaved.borrow_mut().take_if(|unsaved| *unsaved == result);
            }
        }
    }

    /// Rereads the job's record periodically to keep the metrics of a standby replica up to date. Returns
    /// when the node stops.
    pub(super) async fn follow_record(&self) -> Stopped {
        let interval = self.settings.overdue_after.map_or(MAX_READ_INTERVAL, |allowance| allowance / 4);
        while self.running_node().is_ok() {
            if !self.is_holder.get() {
                self.sync().await;
            }
            self.store.changed(interval.clamp(MIN_READ_INTERVAL, MAX_READ_INTERVAL)).await;
        }
        Stopped
    }
}

fn wall_clock(node: &Cluster) -> Millis {
    millis(node.now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
