//! The state of a request that only `ClusterSessionStore::layer` records.

#![cfg_attr(not(feature = "axum"), allow(dead_code))]

/// How far a request has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Unknown,
    /// A load comes from a layer such as that of `axum-login`.
    BeforeHandler,
    /// A load comes from this library's layer, and the handler may not need it.
    EarlyLoad,
    InHandler,
    AfterHandler,
}

#[derive(Default)]
pub(super) struct Progress {
    pub(super) stage: Stage,
    /// The ID in the request's cookie.
    pub(super) cookie: Option<i128>,
    /// Whether the early load has nothing for the framework, and must be dropped.
    pub(super) is_load_abandoned: bool,
    /// Whether the request's deletion is known to come from `cycle_id`.
    pub(super) is_cycled: bool,
    /// The session of the cookie, which shows the handler's changes in any task.
    #[cfg(feature = "tower-sessions-0_15")]
    pub(super) session: Option<tower_sessions_core::Session>,
}

impl Progress {
    /// Returns whether the application has left its session without an ID and without data, as `flush` does.
    pub(super) fn is_emptied(&self) -> Option<bool> {
        #[cfg(feature = "tower-sessions-0_15")]
        if let Some(session) = &self.session {
            use futures_util::FutureExt;

            let is_empty = || tokio::task::unconstrained(session.is_empty()).now_or_never() == Some(true);
            return Some(session.is_modified() && is_empty());
        }
        None
    }
}
