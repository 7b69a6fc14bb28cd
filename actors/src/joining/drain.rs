//! The drain that an operator switches on with `memberlist drain`. A drained node has the tag [`DRAIN_TAG`]. It keeps
//! that tag when the application changes its tags, and after a restart.
//!
//! The drain is saved in `<rejoin file>.drain`, because a rejoin file with unknown lines would not survive a rollback:
//!
//! ```text
//! actix-memberlist drain 1
//! on web-2
//! ```

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::membership::Tags;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::public_types::readiness::DRAIN_TAG;
use crate::runtime::store::RunningStore;
use crate::runtime::{ThreadError, logs};

const HEADER: &str = "actix-memberlist drain 1\n";

/// The same limit as for the rejoin file, because the node's start waits for both.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Shorter than the CLI's timeout, so that the operator learns of a stalled disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds or removes the tag of a drained node. An existing tag keeps its value.
pub(crate) fn set_tag(tags: &mut Tags, is_drained: bool) {
    if is_drained {
        tags.entry(DRAIN_TAG.to_owned()).or_insert_with(|| "true".to_owned());
    } else {
        tags.remove(DRAIN_TAG);
    }
}

/// Whether an operator has drained this node, and the file in which that state is saved.
#[derive(Default)]
pub(crate) struct OperatorDrain {
    is_on: AtomicBool,
    file: OnceLock<DrainFile>,
}

impl OperatorDrain {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    pub(crate) fn set(&self, is_on: bool) {
        self.is_on.store(is_on, Relaxed);
    }

    /// Continues with the state in `file`, and saves later changes there.
    pub(crate) fn resume(&self, file: DrainFile) {
        self.set(file.starts_drained);
        let _ = self.file.set(file);
    }

    /// Saves the current state. Returns `false` if the node has no rejoin file.
    pub(crate) async fn save(&self) -> io::Result<bool> {
        let Some(file) = self.file.get() else { return Ok(false) };
        let error = match timeout(WRITE_TIMEOUT, self.write(file)).await {
            Ok(Ok(())) => return Ok(true),
            Ok(Err(error)) => error,
            Err(_elapsed) => ThreadError::Late(WRITE_TIMEOUT),
        };
        Err(io::Error::other(format!("{}: {error}", file.store.place())))
    }

    async fn write(&self, file: &DrainFile) -> Result<(), ThreadError> {
        // The state is read under the lock, so that an earlier command cannot overwrite a later one.
        let _guard = file.write_lock.lock().await;
        let state = if self.is_on() { "on" } else { "off" };
        let text = format!("{HEADER}{state} {}\n", file.node_name);
        file.store.save(text.into()).await
    }
}

pub(crate) struct DrainFile {
    store: RunningStore,
    node_name: String,
    write_lock: Mutex<()>,
    starts_drained: bool,
}

impl DrainFile {
    /// Reads the file, and calls `add_tag` if the node was drained. After any error, the node starts without the drain.
    pub(crate) async fn restore(
        store: RunningStore,
        node_name: String,
        add_tag: impl FnOnce() -> Result<(), String>,
    ) -> Self {
        let outcome = restore_tag(&store, &node_name, add_tag).await;
        log_restore(&outcome, &node_name, store.place());

        let starts_drained = outcome.unwrap_or(false);
        Self { store, node_name, write_lock: Mutex::default(), starts_drained }
    }
}

/// Calls `add_tag` if the file in `store` drains the node. Returns whether the tag was added.
async fn restore_tag(
    store: &RunningStore,
    node_name: &str,
    add_tag: impl FnOnce() -> Result<(), String>,
) -> Result<bool, String> {
    let contents = store.load(READ_TIMEOUT).await.map_err(|error| error.to_string())?;
    let Some(bytes) = contents else { return Ok(false) };

    let is_drained = decode(&bytes, node_name).ok_or("the file is damaged")?;
    if is_drained {
        add_tag()?;
    }
    Ok(is_drained)
}

fn log_restore(outcome: &Result<bool, String>, node_name: &str, path: &str) {
    let node = logs::name(node_name);
    let file = logs::text(path);
    match outcome {
        Ok(false) => {}
        Ok(true) => tracing::info!(%node, %file, "the node stays drained until `memberlist drain --off`"),
        Err(error) => {
            let error = logs::text(error);
            tracing::warn!(%node, %file, %error, "cannot restore a saved drain; the node is not drained");
        }
    }
}

/// Returns whether the file drains the node, or `None` if the file is damaged. The name is compared because a cloned
/// disk has the file of another node.
fn decode(bytes: &[u8], node_name: &str) -> Option<bool> {
    let text = std::str::from_utf8(bytes).ok()?;
    let line = text.strip_prefix(HEADER)?.strip_suffix('\n')?;
    match line.split_once(' ')? {
        ("on", drained_name) => Some(drained_name == node_name),
        ("off", _) => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_file_applies_only_to_its_node_and_is_rejected_if_truncated() {
        let file = b"actix-memberlist drain 1\non back end\n";
        assert_eq!(decode(file, "back end"), Some(true));
        assert_eq!(decode(file, "back"), Some(false));
        assert_eq!(decode(b"actix-memberlist drain 1\noff a\n", "a"), Some(false));

        for len in 0..file.len() {
            assert_eq!(decode(&file[..len], "back end"), None, "{len}");
        }
    }
}
