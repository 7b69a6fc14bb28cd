//! Compiles the code of the manual, and the preludes beside those of other crates.

pub mod glob_imports;

/// Runs the README's code as doctests. The items below do the same for the other documents.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide.md")]
pub struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../../docs/replacing-redis.md")]
pub struct ReplacingRedis;

#[cfg(doctest)]
#[doc = include_str!("../../docs/rate-limits.md")]
pub struct RateLimits;

#[cfg(doctest)]
#[doc = include_str!("../../docs/sessions.md")]
pub struct Sessions;

#[cfg(doctest)]
#[doc = include_str!("../../docs/messages.md")]
pub struct Messages;

#[cfg(doctest)]
#[doc = include_str!("../../docs/addresses.md")]
pub struct Addresses;

#[cfg(doctest)]
#[doc = include_str!("../../docs/from-actors.md")]
pub struct FromActors;

#[cfg(doctest)]
#[doc = include_str!("../../docs/supervision.md")]
pub struct Supervision;

#[cfg(doctest)]
#[doc = include_str!("../../docs/topics-and-names.md")]
pub struct TopicsAndNames;

#[cfg(doctest)]
#[doc = include_str!("../../docs/shared-values.md")]
pub struct SharedValues;

#[cfg(doctest)]
#[doc = include_str!("../../docs/keyed-actors.md")]
pub struct KeyedActors;

#[cfg(doctest)]
#[doc = include_str!("../../docs/scheduled-jobs.md")]
pub struct ScheduledJobs;

#[cfg(doctest)]
#[doc = include_str!("../../docs/metrics.md")]
pub struct Scraping;

#[cfg(doctest)]
#[doc = include_str!("../../docs/tracing.md")]
pub struct Tracing;

#[cfg(doctest)]
#[doc = include_str!("../../docs/hashicorp.md")]
pub struct HashiCorp;

#[cfg(doctest)]
#[doc = include_str!("../../docs/configuration.md")]
pub struct Configuration;

#[cfg(doctest)]
#[doc = include_str!("../../docs/security.md")]
pub struct Security;

#[cfg(doctest)]
#[doc = include_str!("../../docs/testing.md")]
pub struct Testing;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
pub struct TestsReadme;
