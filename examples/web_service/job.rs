//! A job that runs once in each period, on one of the replicas.

use std::time::{Duration, SystemTimeError, UNIX_EPOCH};

use actix_memberlist_services::prelude::*;

pub(crate) async fn schedule(services: &Services, period: Duration, work: Duration) -> Result<(), JobError> {
    let report = async move |run: Run| -> Result<(), SystemTimeError> {
        // A real job does its work here. After a crash a run is repeated, so the work must be idempotent.
        actix::clock::sleep(work).await;
        println!("job finished {}", run.scheduled_for().duration_since(UNIX_EPOCH)?.as_secs());
        Ok(())
    };
    services.schedule("report", Schedule::every(period)).start(report).await?.detach();
    Ok(())
}
