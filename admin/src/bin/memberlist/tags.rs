//! The tags of an agent's node, which its settings and commands change. The last change of each tag
//! stays, over reloads and restarts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::Path;

use actix_memberlist::{FileStore, Store};
use serde::{Deserialize, Serialize};

pub(crate) type Tags = BTreeMap<String, String>;

/// How many bytes all tags of a node may take, with four more for each.
const ROOM: usize = 512;

/// The contents of the file that keeps the tags over a restart.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    /// The name of the node, since the file may be on a copied disk.
    node: String,
    /// The tags that the node has.
    tags: Tags,
    /// The tags in its settings at that time.
    settings: Tags,
}

/// The tags of a node, and the file that keeps them.
pub(crate) struct KeptTags {
    file: Option<FileStore>,
    record: Record,
}

impl KeptTags {
    /// Reads the tags of a node that starts. Their file is beside its rejoin file, if it has one.
    pub(crate) fn open(node: &str, settings: &Tags, rejoin_file: Option<&Path>) -> Self {
        let beside = |path: &Path| {
            let mut name = OsString::from(path);
            name.push(".tags");
            FileStore::new(name)
        };
        let record = Record { node: node.to_owned(), tags: settings.clone(), settings: settings.clone() };
        let mut kept = Self { file: rejoin_file.map(beside), record };
        if let Err(error) = kept.resume(settings) {
            tracing::warn!("the tags that commands have set are lost: {}: {error}", kept.place());
        }
        kept
    }

    /// Restores the tags of the file.
    fn resume(&mut self, settings: &Tags) -> io::Result<()> {
        let Some(text) = self.file.as_mut().map(Store::load).transpose()?.flatten() else { return Ok(()) };
        let last: Record =
            toml::from_slice(&text).map_err(|error| io::Error::other(error.message().to_owned()))?;
        if last.node != self.record.node {
            return Err(io::Error::other(format!("they are those of node {:?}", last.node)));
        }
        let tags = changed(&last.settings, settings, last.tags.clone());
        if tags.iter().map(|(name, value)| name.len() + value.len() + 4).sum::<usize>() > ROOM {
            return Err(io::Error::other(format!(
                "with those of the settings they take more than {ROOM} bytes"
            )));
        }
        if tags != *settings {
            tracing::info!(
                ?tags,
                "commands have set other tags than the settings: they stay until that is taken back"
            );
        }
        self.record = last;
        self.keep(settings.clone(), tags);
        Ok(())
    }

    fn place(&self) -> String {
        self.file.as_ref().map(Store::place).unwrap_or_default()
    }

    pub(crate) fn tags(&self) -> &Tags {
        &self.record.tags
    }

    /// The tags of the node after a change of the settings.
    pub(crate) fn with(&self, settings: &Tags) -> Tags {
        changed(&self.record.settings, settings, self.record.tags.clone())
    }

    /// Saves the tags after commands may have changed them.
    pub(crate) fn update(&mut self, tags: &Tags) {
        if *tags != self.record.tags {
            self.keep(self.record.settings.clone(), tags.clone());
        }
    }

    /// Saves the tags, and those of the settings that they are based on.
    pub(crate) fn keep(&mut self, settings: Tags, tags: Tags) {
        let record = Record { node: self.record.node.clone(), tags, settings };
        if record == self.record {
            return;
        }
        self.record = record;
        let text = toml::to_string(&self.record).map_err(io::Error::other);
        let saved = self.file.as_mut().map_or(Ok(()), |file| file.save(text?.as_bytes()));
        if let Err(error) = saved {
            tracing::warn!("a restart will undo what commands have set: {}: {error}", self.place());
        }
    }
}

/// The tags after a change of the settings. Tags that have not changed there stay as they are.
fn changed(before: &Tags, settings: &Tags, mut tags: Tags) -> Tags {
    for name in before.keys().chain(settings.keys()).filter(|name| before.get(*name) != settings.get(*name)) {
        match settings.get(name) {
            Some(value) => tags.insert(name.clone(), value.clone()),
            None => tags.remove(name),
        };
    }
    tags
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(text: &str) -> Tags {
        text.split_whitespace()
            .filter_map(|tag| tag.split_once('='))
            .map(|(n, v)| (n.into(), v.into()))
            .collect()
    }

    #[test]
    fn tag_of_the_settings_is_set_anew_only_if_it_has_changed_there() {
        let now = tags("role=db drain=true");
        for (settings, expected) in [
            ("role=web zone=x", "role=db drain=true"),
            ("role=api zone=x", "role=api drain=true"),
            ("role=web zone=y", "role=db zone=y drain=true"),
            ("zone=x", "drain=true"),
        ] {
            assert_eq!(
                changed(&tags("role=web zone=x"), &tags(settings), now.clone()),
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
        let kept = KeptTags::open("a", &tags("role=web"), Some(&rejoin));
        assert_eq!(kept.record.tags, tags("role=db drain=true"));
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn tags_file_that_is_unusable_costs_only_what_it_had() {
        let rejoin = std::env::temp_dir().join(format!("memberlist-tags-{}", std::process::id()));
        let path = rejoin.with_extension("tags");
        let (settings, long) = (tags("role=web"), "x".repeat(500));
        let open = |node: &str| KeptTags::open(node, &settings, Some(&rejoin)).record.tags;
        KeptTags::open("a", &settings, Some(&rejoin)).update(&tags("role=db drain=true"));
        assert_eq!((open("a"), open("b")), (tags("role=db drain=true"), settings.clone()));
        let too_long = format!("node = 'a'\ntags = {{ x = '{long}' }}\nsettings = {{}}");
        for text in ["", "node = 'a'", "\u{0}\u{ff}", too_long.as_str()] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(open("a"), settings, "{text:?}");
        }
        std::fs::remove_file(&path).unwrap();
    }
}
