//! A replica of version 0.1.3 would ignore a pause, so the pause is refused while that replica competes for the job.

use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist_services::{JobCommandError, Schedule, Services};
use memberlist_tests::agents::{Agents, NEWS, name};
use memberlist_tests::loopback::patient;

use super::released;

fn pause_is_refused_until_the_released_replica_has_left(release: &'static str) {
    // The released program competes for the name `job`, as a scheduled job of that name does.
    let mut agents = Agents::default();
    agents.start(0, &released("replica", release), None, &[]);
    let seed = agents.said(0, "started")[0].1["addr"].as_str().unwrap().to_owned();
    actix::System::new().block_on(async {
        let builder = Cluster::builder("current").config(patient()).bind_addr("127.0.0.1:0");
        let node = builder.seeds(seed).start().await.unwrap();
        let services = Services::start(&node).await.unwrap();
        let pause_until = async |is_expected: &dyn Fn(Result<bool, JobCommandError>) -> bool| {
            while !is_expected(services.pause_job("job", None).await.map(|job| job.is_paused)) {
                actix::clock::sleep(Duration::from_millis(50)).await;
            }
        };
        let refusal = Err(JobCommandError::OldReplica(name(0)));
        actix::clock::timeout(NEWS, pause_until(&|result| result == refusal)).await.unwrap();
        services
            .schedule("job", Schedule::every(Duration::from_secs(1)))
            .start(async |_| ())
            .await
            .unwrap()
            .detach();
        assert_eq!(services.pause_job("job", None).await.map(|job| job.is_paused), refusal);

        agents.tell(0, r#"{"command":"leave"}"#);
        actix::clock::timeout(NEWS, pause_until(&|result| result == Ok(true))).await.unwrap();
    });
    assert!(agents.end(0).success());
}

tests_against!(v0_1_3, "0.1.3", pause_is_refused_until_the_released_replica_has_left,);
