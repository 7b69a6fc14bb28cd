//! Hooks for the CLI, which builds its node from a settings file.

use crate::assembly::builder::ClusterBuilder;

/// Marks a configured builder as that of `memberlist agent`.
pub fn for_agent(mut builder: ClusterBuilder) -> ClusterBuilder {
    builder.plan.is_agent = true;
    // The agent saves a drain with its other tags, where released versions read and change it too.
    builder.plan.drain_store = None;
    builder
}
