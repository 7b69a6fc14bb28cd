//! Compiles the code of the manual, and the preludes beside those of other crates.

pub mod glob_imports;

/// Runs the README's code as doctests. The items below do the same for the other documents.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/addresses.md")]
pub struct Addresses;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/first-cluster.md")]
pub struct FirstCluster;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/members-and-events.md")]
pub struct MembersAndEvents;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/messages.md")]
pub struct Messages;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/start-and-shutdown.md")]
pub struct StartAndShutdown;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/supervision.md")]
pub struct Supervision;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/testing.md")]
pub struct Testing;

#[cfg(doctest)]
#[doc = include_str!("../../docs/operations/security.md")]
pub struct Security;

#[cfg(doctest)]
#[doc = include_str!("../../docs/operations/tracing.md")]
pub struct Tracing;

#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/from-actors.md")]
pub struct FromActors;

#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/hashicorp.md")]
pub struct Hashicorp;

#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/metrics.md")]
pub struct Metrics;

#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/settings.md")]
pub struct Settings;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/fencing.md")]
pub struct Fencing;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/keyed-actors.md")]
pub struct KeyedActors;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/rate-limits.md")]
pub struct RateLimits;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/recipes.md")]
pub struct Recipes;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/scheduled-jobs.md")]
pub struct ScheduledJobs;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/sessions.md")]
pub struct Sessions;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/shared-values.md")]
pub struct SharedValues;

#[cfg(doctest)]
#[doc = include_str!("../../docs/services/topics-and-names.md")]
pub struct TopicsAndNames;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
pub struct TestsReadme;
