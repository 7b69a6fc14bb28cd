//! The tags of an agent. Tags can be changed both in the settings and by CLI commands. The latest change to
//! each tag wins, and survives reloads and restarts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::Cluster;
use actix_memberlist::internal::lock;
use actix_memberlist::store::{FileStore, Store};
use serde::{Deserialize, Serialize};

pub(crate) type Tags = BTreeMap<String, String>;

/// Maximum total size of a node's tags in bytes, including their overhead.
const MAX_TAG_BYTES: usize = 512;

/// The bytes that each tag needs in addition to its name and its value.
const TAG_OVERHEAD: usize = 4;

/// The contents of the tags file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    /// The name of the node that wrote the file. Used to detect a file that was copied from another node, for
    /// example by cloning a disk.
    node: String,
    /// The node's effective tags.
    tags: Tags,
    /// The tags in the settings when the file was written.
    settings: Tags,
}

/// A node's tags and the file that persists them.
pub(crate) struct PersistedTags {
    file: Option<FileStore>,
    record: Record,
    /// Whether the last attempt to write `record` failed.
    is_unsaved: bool,
}

/// The [`PersistedTags`] that the agent's main loop and its admin routes share.
#[derive(Clone)]
pub(crate) struct SharedTags(Arc<Mutex<PersistedTags>>);

impl SharedTags {
    pub(crate) fn new(tags: PersistedTags) -> Self {
        Self(Arc::new(Mutex::new(tags)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, PersistedTags> {
        lock(&self.0)
    }

    /// Saves the node's current tags, unless the file already has them.
    pub(crate) fn save(&self, node: &Cluster) -> io::Result<()> {
        // Read the tags under the lock, so that older tags cannot overwrite newer tags.
        let mut persisted = self.lock();
        persisted.update(node.view().local().tags())
    }
}

impl PersistedTags {
    /// Loads the tags at startup. `configured` has the tags in the settings. The tags file is next to the rejoin
    /// file, so tags are persisted only if a rejoin file is configured.
    pub(crate) fn open(node: &str, configured: &Tags, rejoin_file: Option<&Path>) -> Self {
        let record = Record { node: node.to_owned(), tags: configured.clone(), settings: configured.clone() };
        let mut persisted = Self { file: rejoin_file.map(tags_file_next_to), record, is_unsaved: false };
        if let Err(error) = persisted.restore(configured) {
            tracing::warn!("cannot restore the tags set by commands: {}: {error}", persisted.file_name());
        }
        persisted
    }

    /// Restores the tags from the file, if it exists, and applies the changes that the settings have had since.
    fn restore(&mut self, configured: &Tags) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        let Some(contents) = file.load()? else { return Ok(()) };
        let saved: Record =
            toml::from_slice(&contents).map_err(|error| io::Error::other(error.message().to_owned()))?;
        if saved.node != self.record.node {
            return Err(io::Error::other(format!("the file belongs to node {:?}", saved.node)));
        }

        let tags = apply_changes(&saved.settings, configured, saved.tags.clone());
        let size: usize = tags.iter().map(|(name, value)| name.len() + value.len() + TAG_OVERHEAD).sum();
        if size > MAX_TAG_BYTES {
            return Err(io::Error::other(format!(
                "together with the configured tags they exceed {MAX_TAG_BYTES} bytes"
            )));
        }
        if tags != *configured {
            tracing::info!(?tags, "tags set by commands override the settings until they are reverted");
        }

        self.record = saved;
        // A failure is logged and retried.
        let _ = self.store(configured.clone(), tags);
        Ok(())
    }

    fn file_name(&self) -> String {
        self.file.as_ref().map_or_default(Store::place)
    }

    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) fn tags(&self) -> &Tags {
        &self.record.tags
    }

    /// Returns the tags that the node would have if the tags in its settings were changed to `configured`.
    pub(crate) fn tags_after_reload(&self, configured: &Tags) -> Tags {
        apply_changes(&self.record.settings, configured, self.record.tags.clone())
    }

    /// Saves `tags` to the tags file if they differ from the last saved tags.
    fn update(&mut self, tags: &Tags) -> io::Result<()> {
        if *tags == self.record.tags && !self.is_unsaved {
            return Ok(());
        }
        self.store(self.record.settings.clone(), tags.clone())
    }

    /// Saves the node's effective tags to the tags file, together with the tags that are currently configured in
    /// the settings. Logs the first of consecutive failures.
    pub(crate) fn store(&mut self, configured: Tags, effective: Tags) -> io::Result<()> {
        let record = Record { node: self.record.node.clone(), tags: effective, settings: configured };
        if record == self.record && !self.is_unsaved {
            return Ok(());
        }
        self.record = record;

        let result = self.write_record();
        let has_failed_before = self.is_unsaved;
        self.is_unsaved = result.is_err();
        match &result {
            Err(error) if !has_failed_before => {
                tracing::warn!("cannot save the tags set by commands, so a restart will lose them: {error}");
            }
            Ok(()) if has_failed_before => {
                tracing::info!("saved the tags set by commands after an earlier failure");
            }
            _ => {}
        }
        result
    }

    /// Writes the tags file, if there is one. An error includes the name of the file.
    fn write_record(&mut self) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        let serialized = toml::to_string(&self.record).map_err(io::Error::other);
        let result = serialized.and_then(|text| file.save(text.as_bytes()));
        result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.file_name())))
    }
}

fn tags_file_next_to(rejoin_file: &Path) -> FileStore {
    let mut path = OsString::from(rejoin_file);
    path.push(".tags");
    FileStore::new(path)
}

/// Applies each difference between the previously and the newly configured tags to `tags`. Tags whose
/// configuration did not change keep their current value.
fn apply_changes(old_configured: &Tags, new_configured: &Tags, mut tags: Tags) -> Tags {
    for name in old_configured.keys() {
        if !new_configured.contains_key(name) {
            tags.remove(name);
        }
    }
    for (name, value) in new_configured {
        if old_configured.get(name) != Some(value) {
            tags.insert(name.clone(), value.clone());
        }
    }
    tags
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(text: &str) -> Tags {
        text.split_whitespace()
            .filter_map(|tag| tag.split_once('='))
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    #[test]
    fn configured_tag_is_reapplied_only_if_it_changed() {
        let now = tags("role=db drain=true");
        for (settings, expected) in [
            ("role=web zone=x", "role=db drain=true"),
            ("role=api zone=x", "role=api drain=true"),
            ("role=web zone=y", "role=db zone=y drain=true"),
            ("zone=x", "drain=true"),
        ] {
            assert_eq!(
                apply_changes(&tags("role=web zone=x"), &tags(settings), now.clone()),
                tags(expected),
                "{settings}"
            );
        }
    }

    #[test]
    fn tags_file_of_release_0_1_2_is_read() {
        let rejoin = std::env::temp_dir().join(format!("memberlist-released-tags-{}", std::process::id()));
        let path = rejoin.with_extension("tags");
        let text = "node = \"a\"\n\n[tags]\ndrain = \"true\"\nrole = \"db\"\n\n[settings]\nrole = \"web\"\n";
        std::fs::write(&path, text).unwrap();
        let kept = PersistedTags::open("a", &tags("role=web"), Some(&rejoin));
        assert_eq!(kept.record.tags, tags("role=db drain=true"));
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn unusable_tags_file_falls_back_to_the_settings() {
        let rejoin = std::env::temp_dir().join(format!("memberlist-tags-{}", std::process::id()));
        let path = rejoin.with_extension("tags");
        let settings = tags("role=web");
        let open = |node: &str| PersistedTags::open(node, &settings, Some(&rejoin)).record.tags;
        PersistedTags::open("a", &settings, Some(&rejoin)).update(&tags("role=db drain=true")).unwrap();
        assert_eq!((open("a"), open("b")), (tags("role=db drain=true"), settings.clone()));

        let long = "x".repeat(500);
        let too_long = format!("node = 'a'\ntags = {{ x = '{long}' }}\nsettings = {{}}");
        for text in ["", "node = 'a'", "\u{0}\u{ff}", too_long.as_str()] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(open("a"), settings, "{text:?}");
        }
        std::fs::remove_file(&path).unwrap();
    }
}
