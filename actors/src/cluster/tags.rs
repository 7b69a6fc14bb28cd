//! The methods that change this node's tags.

use std::collections::BTreeMap;

use super::Cluster;
use crate::public_types::UpdateError;

impl Cluster {
    /// Adds or changes one tag of this node. The change is atomic, so it undoes no concurrent change of another tag.
    /// The key `@phase` is reserved for the [phase](crate::Phase).
    ///
    /// ```
    /// # use actix_memberlist::prelude::*;
    /// # async fn example(node: Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// node.set_tag("role", "primary").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`set_tags`](Self::set_tags), whose size limit applies.
    pub async fn set_tag(
        &self,
        name: impl Into<String>,
        value: impl Into<String>,
    ) -> Result<(), UpdateError> {
        let change = (name.into(), Some(value.into()));
        self.node().change_tags(vec![change], None).await
    }

    /// Atomically removes one tag of this node, if it exists. If an operator has drained the node, the tag `drain` stays.
    ///
    /// # Errors
    /// Returns an [`UpdateError`] if the node is overloaded, has left or has stopped.
    pub async fn remove_tag(&self, name: &str) -> Result<(), UpdateError> {
        let removal = (name.to_owned(), None);
        self.node().change_tags(vec![removal], None).await
    }

    /// Replaces all tags of this node. Tags are the usual way to publish facts about a node, such as its role
    /// or zone. If an operator has drained the node, the tag `drain` stays, and counts towards the limit. A `drain` tag
    /// that the application has set itself is replaced like any other tag.
    ///
    /// Tags are limited to 512 bytes in total; see [`ClusterBuilder::tag`](crate::ClusterBuilder::tag). The
    /// future completes when this node has applied the change and started to gossip it.
    ///
    /// # Errors
    /// Returns an [`UpdateError`] if the tags are too large, or if the node is overloaded, has left or has
    /// stopped. The tags are unchanged in that case.
    pub async fn set_tags(&self, tags: BTreeMap<String, String>) -> Result<(), UpdateError> {
        self.node().update(Some(tags), None).await
    }
}
