//! Keyed actors, jobs and shared values during deploys, on `TestCluster`.

mod added_fields;
mod bad_releases;
mod busy_keys;
mod campaign;
mod conflicts;
mod eligibility;
mod harness;
mod jobs;
mod kept_states;
mod ledger;
mod load;
mod logins;
mod missed_gossip;
mod moves;
mod outages;
mod readiness;
mod schedule_ledger;
mod service;
mod shop;
mod shutdown;
mod stop_of_all;
mod types;
mod value_ledger;
mod values;
mod worker;
