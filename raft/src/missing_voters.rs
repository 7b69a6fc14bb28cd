//! Reports nodes that the application lists as voters, but that the group does not have. The list in the
//! application is used only to bootstrap the group, so extending the list adds no voter.

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use actix_memberlist::internal::lock;
use actix_memberlist::{Cluster, WeakCluster};

/// The latest results of the voters in this process. Diagnostics read them from here, because the node does
/// not know which groups it takes part in.
static PUBLISHED: Mutex<Vec<(WeakCluster, Weak<MissingVoters>)>> = Mutex::new(Vec::new());

/// Locks `PUBLISHED`, and removes the results that their voters have dropped.
fn published() -> MutexGuard<'static, Vec<(WeakCluster, Weak<MissingVoters>)>> {
    let mut published = lock(&PUBLISHED);
    published.retain(|(_, missing)| missing.strong_count() > 0);
    published
}

/// The nodes that are listed as voters of a group, but have not been added to the group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingVoters {
    /// The name of the group.
    pub group: String,
    /// The sorted names of the nodes.
    pub names: Vec<String>,
}

impl MissingVoters {
    /// Returns `None` if `names` is empty.
    pub fn new(group: String, names: Vec<String>) -> Option<Self> {
        (!names.is_empty()).then_some(Self { group, names })
    }

    /// Returns what the voters that run on `node` have found in their latest checks.
    pub fn found_on(node: &Cluster) -> Vec<Arc<Self>> {
        let node = node.downgrade();
        let published = published();
        let on_node = published.iter().filter(|(owner, _)| *owner == node);
        on_node.filter_map(|(_, missing)| missing.upgrade()).collect()
    }

    /// Makes this value visible to [`found_on`](Self::found_on) until the returned handle is dropped.
    #[cfg(feature = "voter")]
    pub(crate) fn publish(self, node: &Cluster) -> Arc<Self> {
        let missing = Arc::new(self);
        published().push((node.downgrade(), Arc::downgrade(&missing)));
        missing
    }

    /// Returns the instructions for the operator, with the commands that add the voters.
    pub fn advice(&self) -> String {
        let commands: Vec<_> = self.names.iter().map(|name| self.add_command(name)).collect();
        format!(
            "Run {}. If a node should not vote, remove it from the application's voter list instead.",
            commands.join(", then ")
        )
    }

    fn add_command(&self, name: &str) -> String {
        let group_option = match self.group.as_str() {
            // The lease store's group is the CLI's default.
            crate::REGISTER => String::new(),
            group => format!(" --group={}", shell_word(group)),
        };
        // Without the separator, the CLI would read such a name as an option.
        let separator = if name.starts_with('-') { " --" } else { "" };
        format!("`memberlist raft{group_option} add{separator} {}`", shell_word(name))
    }
}

impl fmt::Display for MissingVoters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.names.len() == 1 { "is" } else { "are" };
        write!(
            f,
            "{} {verb} in the application's voter list, but not in the Raft group {:?}",
            self.names.join(", "),
            self.group
        )
    }
}

/// Quotes `text` if a shell would otherwise interpret it.
fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_.:/@".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.into()
    } else {
        format!("'{}'", text.replace('\'', r"'\''")).into()
    }
}
