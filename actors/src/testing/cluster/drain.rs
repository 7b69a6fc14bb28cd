//! An operator's drain of a replica.

use super::TestCluster;

impl TestCluster {
    /// Marks a replica as drained, like `memberlist drain`. Its keyed actors, singletons and jobs then move to other
    /// replicas. The drain lasts until [`undrain`](Self::undrain), even if the application replaces its tags.
    ///
    /// # Panics
    /// Panics if the node cannot change its tags.
    pub async fn drain(&self, number: usize) {
        let result = self.node(number).node().change_tags(Vec::new(), Some(true)).await;
        result.unwrap_or_else(|error| panic!("cannot drain replica {number}: {error}"));
    }

    /// Ends the drain of a replica, like `memberlist drain --off`.
    ///
    /// # Panics
    /// Panics if the node cannot change its tags.
    pub async fn undrain(&self, number: usize) {
        let result = self.node(number).node().change_tags(Vec::new(), Some(false)).await;
        result.unwrap_or_else(|error| panic!("cannot end the drain of replica {number}: {error}"));
    }
}
