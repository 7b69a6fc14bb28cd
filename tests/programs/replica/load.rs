//! Work that continues in the background while a test replaces another replica.

#![allow(clippy::disallowed_methods, reason = "the tasks of a test program need no supervisor")]

use std::cell::Cell;
use std::rc::Rc;

use serde_json::Value;
use tokio::task::JoinHandle;

use super::Result;

/// Becomes `true` when the work should end after its current request.
pub type Stop = Rc<Cell<bool>>;

#[derive(Default)]
pub struct Load(Cell<Option<(Stop, JoinHandle<Result<Value>>)>>);

impl Load {
    pub fn start<F: Future<Output = Result<Value>> + 'static>(&self, work: impl FnOnce(Stop) -> F) {
        let stop = Stop::default();
        let task = actix::spawn(work(stop.clone()));
        self.0.set(Some((stop, task)));
    }

    /// Waits until the work has ended, and returns its result.
    pub async fn stop(&self) -> Result<Value> {
        let (stop, task) = self.0.take().ok_or("no load is running")?;
        stop.set(true);
        task.await?
    }
}
