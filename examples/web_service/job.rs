//! A job that runs once in each period, on one of the replicas.

use std::error::Error;
use std::time::{SystemTimeError, UNIX_EPOCH};

use actix_memberlist_services::prelude::*;

use crate::settings::Settings;

pub(crate) async fn schedule(services: &Services, settings: &Settings) -> Result<(), Box<dyn Error>> {
    let work = settings.job_work;
    let report = async move |run: Run| -> Result<(), SystemTimeError> {
        // A real job does its work here. After a crash a run is repeated, so the work must be idempotent.
        actix::clock::sleep(work).await;
        println!("job finished {}", run.scheduled_for().duration_since(UNIX_EPOCH)?.as_secs());
        Ok(())
    };

    let mut job = services.schedule("report", Schedule::every(settings.job_period));
    if let Some(dir) = &settings.data_dir {
        job = job.progress_file(dir.join("report"));
    }
    job.start(report).await?.detach();
    Ok(())
}
