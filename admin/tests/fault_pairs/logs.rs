//! Gives each node's log lines to that node's admin routes, as if every node had its own process.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::Context;
use tracing_subscriber::prelude::*;

/// The logs of each process, by node name.
#[derive(Clone, Default)]
pub(crate) struct Logs(Arc<Mutex<BTreeMap<String, Vec<Dispatch>>>>);

impl Logs {
    /// Receives the warnings of this thread until the guard is dropped.
    pub(crate) fn capture(&self) -> DefaultGuard {
        tracing::subscriber::set_default(
            tracing_subscriber::registry().with(self.clone().with_filter(LevelFilter::WARN)),
        )
    }

    pub(crate) fn add(&self, name: &str, logs: Vec<Dispatch>) {
        self.0.lock().unwrap().insert(name.to_owned(), logs);
    }
}

impl<S: Subscriber> Layer<S> for Logs {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "node"
                && let Some(logs) = self.0.lock().unwrap().get(format!("{value:?}").trim_matches('"'))
            {
                for log in logs {
                    log.event(event);
                }
            }
        });
    }
}
