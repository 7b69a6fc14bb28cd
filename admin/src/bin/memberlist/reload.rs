//! Reloads an agent's tags, log levels, seeds and certificates on SIGHUP.

use std::collections::BTreeSet;

use actix_memberlist::{Cluster, Key, Seed};
use toml::{Table, Value};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Registry, reload};

use crate::certificates::Certificates;
use crate::client::Target;
use crate::output::Failure;
use crate::seeds::CurrentSeeds;
use crate::settings::{Options, Settings};
use crate::tags::{SharedTags, Tags};

/// The settings that can be reloaded. All other settings require a restart.
const RELOADABLE: [&str; 5] = ["tags", "log", "join", "tls", "leave_on_terminate"];

/// Replaces the filter of the log on standard error.
pub(crate) type LogFilterHandle = reload::Handle<Targets, Registry>;

/// The state needed to reload an agent's settings: where the settings come from, and the values that were
/// last applied.
pub(crate) struct Reload {
    options: Options,
    target: Target,
    /// The contents of the settings file when the agent started.
    file_at_start: Table,
    tags: SharedTags,
    /// The primary key in the settings. The node may use another key.
    configured_key: Option<Key>,
    seeds: CurrentSeeds,
    certificates: Option<Certificates>,
    leaves_on_terminate: bool,
    log_filter: LogFilterHandle,
}

impl Reload {
    pub(crate) fn new(
        options: Options,
        target: Target,
        settings: &Settings,
        log_filter: LogFilterHandle,
    ) -> Self {
        Self {
            options,
            target,
            file_at_start: settings.file.clone(),
            tags: SharedTags::new(settings.persisted_tags()),
            configured_key: settings.keys.as_ref().map(|keys| keys.primary().clone()),
            seeds: settings.seeds.clone(),
            certificates: settings.certificates.clone(),
            leaves_on_terminate: settings.leaves_on_terminate,
            log_filter,
        }
    }

    /// Returns whether the node leaves the cluster when the agent is terminated.
    pub(crate) fn leaves_on_terminate(&self) -> bool {
        self.leaves_on_terminate
    }

    /// Reloads and applies the settings, and logs any changes that require a restart. If the new settings are
    /// invalid, the old settings stay in effect.
    pub(crate) async fn run(&mut self, node: &Cluster) {
        if let Err(failure) = self.apply(node).await {
            tracing::error!("reload failed, settings unchanged: {}", failure.why().replace('\n', "; "));
        }
    }

    async fn apply(&mut self, node: &Cluster) -> Result<(), Failure> {
        let settings = Settings::load(self.options.clone(), &self.target)?;

        // Apply the tags first, because they are the only change that the node can reject.
        self.set_tags(node, settings.tags).await?;
        self.log_filter.reload(settings.log_filter).map_err(Failure::refused)?;
        self.leaves_on_terminate = settings.leaves_on_terminate;
        let seeds = settings.seeds.lock().clone();
        self.set_seeds(node, seeds);

        let mut needs_restart = changed_settings(&self.file_at_start, &settings.file, "");
        needs_restart.retain(|setting| !is_reloadable(setting));
        match (&mut self.certificates, settings.certificates) {
            (Some(current), Some(new)) => current.replace(new),
            (None, None) => {}
            // A reload cannot turn TLS on or off.
            _ => needs_restart.push("tls".to_owned()),
        }

        let key = settings.keys.map(|keys| keys.primary().clone());
        if let Some(key) = &key {
            self.warn_if_key_changed(node, key);
        }
        self.configured_key = key;

        tracing::info!("settings reloaded: {}", RELOADABLE.join(", "));
        if !needs_restart.is_empty() {
            tracing::warn!("changed settings require a restart: {}", needs_restart.join(", "));
        }
        Ok(())
    }

    /// Replaces the seeds. If they have changed, contacts them in the background.
    fn set_seeds(&self, node: &Cluster, seeds: Vec<Seed>) {
        let previous = std::mem::replace(&mut *self.seeds.lock(), seeds.clone());
        if seeds == previous || seeds.is_empty() {
            return;
        }

        let node = node.clone();
        let seeds: Vec<_> = seeds.into_iter().map(String::from).collect();
        #[allow(clippy::disallowed_methods, reason = "this task belongs to the CLI, not to the node")]
        actix::spawn(async move {
            let seeds: Vec<_> = seeds.iter().map(String::as_str).collect();
            match node.join(&seeds).await {
                Ok(joined) => tracing::info!("contacted the new seeds: {joined}"),
                Err(error) => tracing::warn!("cannot join the new seeds: {error}"),
            }
        });
    }

    /// Reloads the certificates if their files have changed.
    pub(crate) fn renew_certificates(&mut self) {
        if let Some(certificates) = &mut self.certificates {
            certificates.renew();
        }
    }

    /// Logs a warning if the reloaded settings contain a new encryption key that the node does not use for
    /// encryption.
    fn warn_if_key_changed(&self, node: &Cluster, reloaded_key: &Key) {
        let Some(keyring) = node.keyring() else { return };
        let Some(key_in_use) = keyring.list().into_iter().next() else { return };

        let has_changed = self.configured_key.as_ref() != Some(reloaded_key);
        if has_changed && key_in_use != *reloaded_key {
            tracing::warn!(
                "the key file has changed to key {}, but this node still uses key {}; run \
                    `memberlist keys rotate FILE` to switch all nodes",
                reloaded_key.id(),
                key_in_use.id()
            );
        }
    }

    pub(crate) fn tags(&self) -> &SharedTags {
        &self.tags
    }

    /// Saves the node's tags if the tags file is outdated, for example after a failed write. A failure is
    /// logged.
    pub(crate) fn save_tags(&self, node: &Cluster) {
        let _ = self.tags.save(node);
    }

    /// Updates the node's tags to reflect the changes in the reloaded settings.
    async fn set_tags(&mut self, node: &Cluster, configured: Tags) -> Result<(), Failure> {
        // The reload starts from the saved tags, which must first include the changes that commands have made.
        self.save_tags(node);
        let tags = self.tags.lock().tags_after_reload(&configured);
        if tags != *node.view().local().tags() {
            node.set_tags(tags.clone()).await.map_err(Failure::refused)?;
        }
        // A failure is logged and retried.
        let _ = self.tags.lock().store(configured, tags);
        Ok(())
    }
}

/// `setting` is a full name, such as `tls.key`.
fn is_reloadable(setting: &str) -> bool {
    let top_level_name = setting.split('.').next().unwrap_or_default();
    RELOADABLE.contains(&top_level_name)
}

/// Returns the full names of the settings whose values differ between `before` and `after`. `prefix` is the name
/// of these tables, followed by a dot, or empty at the top level.
fn changed_settings(before: &Table, after: &Table, prefix: &str) -> Vec<String> {
    let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let mut changed = Vec::new();
    for name in names {
        match (before.get(name), after.get(name)) {
            (old, new) if old == new => {}
            (Some(Value::Table(old)), Some(Value::Table(new))) => {
                let nested_prefix = format!("{prefix}{name}.");
                changed.extend(changed_settings(old, new, &nested_prefix));
            }
            _ => changed.push(format!("{prefix}{name}")),
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_differ_are_named_with_their_tables() {
        let before = "name = \"a\"\n[cluster]\ngossip_nodes = 3\n[tags]\nx = \"1\"".parse().unwrap();
        let after =
            "name = \"a\"\nlog = \"warn\"\n[cluster]\ngossip_nodes = 4\n[tags]\nx = \"1\"".parse().unwrap();
        assert_eq!(changed_settings(&before, &after, ""), ["cluster.gossip_nodes", "log"]);
        assert!(changed_settings(&after, &after, "").is_empty());
    }
}
