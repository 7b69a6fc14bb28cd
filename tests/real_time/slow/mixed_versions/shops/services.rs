//! The rate limiter, and the commands for a scheduled job.

use std::time::SystemTime;

use super::Shops;
use crate::mixed_versions::replicas::{REPLICAS, Version, poll};

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn rate_limit_is_shared_by_both_versions() {
    let mut shops = Shops::new(false);
    shops.leave(0);
    shops.start(&[0], Version::Current);

    // Until the replicas agree on the owners, a user can get more. Each round therefore has new users.
    let mut users = 0..;
    let count_allowed = |user: usize| {
        let check = |number| shops.change(number, "POST", &format!("/limit/{user}"), "", "").body;
        REPLICAS.repeat(3).into_iter().map(check).filter(|is_allowed| is_allowed == "true").count()
    };
    let round = || Vec::from_iter(users.by_ref().take(30).map(count_allowed));
    poll("each user gets six of nine requests", round, |allowed| *allowed == [6; 30]);

    let error = shops.change(0, "POST", "/limit/0/reset", "", "").body;
    assert_eq!(error, "");
    shops.check_flags();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn job_that_one_version_pauses_stays_paused_until_the_other_resumes_it() {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut shops = Shops::default();
    shops.start(&[0], Version::Released);
    shops.check_job();
    shops.start(&[1], Version::Current);

    // Each command goes to the other version, which runs the job.
    assert_eq!(shops.change(1, "POST", "/job/pause", "", "").body, "true");
    let paused_at = now();
    shops.leave(0);
    shops.start(&[0], Version::Released);
    poll("two occurrences have passed", now, |now| *now > paused_at + 2);
    let resumed_at = now();
    assert_eq!(shops.change(0, "POST", "/job/resume", "", "").body, "false");

    let runs =
        || Vec::from_iter(shops.agents.said(0, "run").iter().map(|(_, run)| run["due"].as_u64().unwrap()));
    let runs = poll("the job runs again", runs, |runs| runs.iter().any(|due| *due > resumed_at));
    assert!(runs.iter().all(|due| *due <= paused_at || *due >= resumed_at), "{runs:?}");
}
