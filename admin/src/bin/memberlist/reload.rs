//! Reloads an agent's tags, log levels, seeds and certificates on SIGHUP.

use actix_memberlist::{Cluster, Key};
use toml::Table;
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

/// The state needed to reload an agent's settings: where the settings come from, and the values that were
/// last applied.
pub(crate) struct Reload {
    options: Options,
    target: Target,
    file: Table,
    tags: SharedTags,
    key: Option<Key>,
    seeds: CurrentSeeds,
    tls: Option<Certificates>,
    leaves: bool,
    log: reload::Handle<Targets, Registry>,
}

impl Reload {
    pub(crate) fn new(
        options: Options,
        target: Target,
        settings: &Settings,
        log: reload::Handle<Targets, Registry>,
    ) -> Self {
        let Settings { file, key, seeds, tls, leaves, .. } = settings;
        let (file, tags) = (file.clone(), SharedTags::new(settings.persisted_tags()));
        let key = key.as_ref().map(|written| written.primary().clone());
        Self {
            options,
            target,
            file,
            tags,
            key,
            seeds: seeds.clone(),
            tls: tls.clone(),
            leaves: *leaves,
            log,
        }
    }

    /// Returns whether the node leaves the cluster when the agent is terminated.
    pub(crate) fn leaves(&self) -> bool {
        self.leaves
    }

    /// Reloads and applies the settings, and logs any changes that require a restart. If the new settings are
    /// invalid, the old settings stay in effect.
    pub(crate) async fn run(&mut self, node: &Cluster) {
        if let Err(failure) = self.apply(node).await {
            tracing::error!("reload failed, settings unchanged: {}", failure.why().replace('\n', "; "));
        }
    }

    async fn apply(&mut self, node: &Cluster) -> Result<(), Failure> {
        let new = Settings::of(self.options.clone(), &self.target)?;
        // Apply the tags first, because they are the only change that the node can reject.
        self.set_tags(node, new.tags).await?;
        self.log.reload(new.log).map_err(Failure::refused)?;
        self.leaves = new.leaves;
        let seeds = new.seeds.lock().clone();
        let before = std::mem::replace(&mut *self.seeds.lock(), seeds.clone());
        if seeds != before && !seeds.is_empty() {
            let node = node.clone();
            #[allow(clippy::disallowed_methods, reason = "this task belongs to the CLI, not to the node")]
            actix::spawn(async move {
                match node.join_seeds(seeds).await {
                    Ok(joined) => tracing::info!("contacted the new seeds: {joined}"),
                    Err(error) => tracing::warn!("cannot join the new seeds: {error}"),
                }
            });
        }
        let mut restart = changed(&self.file, &new.file, "");
        restart.retain(|name| !RELOADABLE.contains(&name.split('.').next().unwrap_or_default()));
        match (&mut self.tls, new.tls) {
            (Some(tls), Some(new)) => tls.replace(new),
            (None, None) => {}
            _ => restart.push("tls".to_owned()),
        }
        self.warn_if_key_changed(node, new.key.map(|written| written.primary().clone()));
        tracing::info!("settings reloaded: {}", RELOADABLE.join(", "));
        if !restart.is_empty() {
            tracing::warn!("changed settings require a restart: {}", restart.join(", "));
        }
        Ok(())
    }

    /// Reloads the certificates if their files have changed.
    pub(crate) fn renew_certificates(&mut self) {
        if let Some(certificates) = &mut self.tls {
            certificates.renew();
        }
    }

    /// Logs a warning if the reloaded settings contain a new encryption key that the node does not use for
    /// encryption.
    fn warn_if_key_changed(&mut self, node: &Cluster, new: Option<Key>) {
        let used = node.keyring().and_then(|ring| ring.list().into_iter().next());
        if let (Some(used), Some(new)) = (used, new.as_ref().filter(|new| self.key.as_ref() != Some(*new)))
            && used != *new
        {
            tracing::warn!(
                "the key file has changed to key {}, but this node still uses key {}; run \
                    `memberlist keys rotate FILE` to switch all nodes",
                new.id(),
                used.id()
            );
        }
        self.key = new;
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
    async fn set_tags(&mut self, node: &Cluster, settings: Tags) -> Result<(), Failure> {
        self.save_tags(node);
        let tags = self.tags.lock().with(&settings);
        if tags != *node.view().local().tags() {
            node.set_tags(tags.clone()).await.map_err(Failure::refused)?;
        }
        // A failure is logged and retried.
        let _ = self.tags.lock().keep(settings, tags);
        Ok(())
    }
}

/// Returns the names of the settings whose values differ between `before` and `after`.
fn changed(before: &Table, after: &Table, within: &str) -> Vec<String> {
    let names: std::collections::BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let differ = names.into_iter().filter(|name| before.get(*name) != after.get(*name));
    let named = differ.flat_map(|name| match (before.get(name), after.get(name)) {
        (Some(toml::Value::Table(before)), Some(toml::Value::Table(after))) => {
            changed(before, after, &format!("{within}{name}."))
        }
        _ => vec![format!("{within}{name}")],
    });
    named.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_differ_are_named_with_their_tables() {
        let before = "name = \"a\"\n[cluster]\ngossip_nodes = 3\n[tags]\nx = \"1\"".parse().unwrap();
        let after =
            "name = \"a\"\nlog = \"warn\"\n[cluster]\ngossip_nodes = 4\n[tags]\nx = \"1\"".parse().unwrap();
        assert_eq!(changed(&before, &after, ""), ["cluster.gossip_nodes", "log"]);
        assert!(changed(&after, &after, "").is_empty());
    }
}
