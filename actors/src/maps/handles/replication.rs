//! The methods that maps, sets, cells and counters have in common.

/// Implements the methods that all replicated data types have in common, such as `flush` and `close`. The
/// handle type passed to this macro must have a `local_map` method.
macro_rules! replication_methods {
    ($handle:ident $(<$($element:ident),+>)?) => {
        impl$(<$($element),+>)? $handle$(<$($element),+>)? {
            /// Returns whether the local copy has completed its initial sync.
            pub fn sync_state(&self) -> $crate::public_types::replication::SyncState {
                self.local_map().sync_state()
            }

            /// Waits until [`sync_state`](Self::sync_state) is no longer `Unsynced`. There is no timeout.
            ///
            /// # Errors
            /// Returns [`Stopped`](crate::Stopped) if the node stops or the value is closed first.
            pub async fn synced(&self) -> Result<(), $crate::Stopped> {
                self.local_map().synced().await
            }

            /// Waits until this node's earlier writes have reached every reachable *holder* (another node
            /// that has the value open). If the value is persisted, also waits until the writes are saved to
            /// its file.
            ///
            /// After a [complete](crate::shared_values::FlushReport::is_complete) flush, a read on any reachable holder whose
            /// copy is synced sees these writes or later writes.
            ///
            /// The timeout is `within`. The flush does not wait for a holder that is unreachable, suspect or
            /// unsynced, or that has left writes unconfirmed for five seconds. Writes continue to replicate
            /// after an incomplete or cancelled flush.
            ///
            /// A reachable, synced holder that has not confirmed the writes makes the flush incomplete, even
            /// if the flush has stopped waiting for it. Flushes wait for that holder again once it has caught
            /// up. A flush does not wait for later writes.
            ///
            /// A flush is also incomplete if a holder is unreachable or dead, and no other holder has confirmed the
            /// writes, because this node may be cut off.
            ///
            /// A flush usually takes one round trip to the slowest holder, and longer if a holder must catch up.
            ///
            /// A timeout is not an error, so check the report:
            ///
            /// ```
            /// # async fn example(map: actix_memberlist::SharedMap<String, u64>) -> Result<(), &'static str> {
            /// let report = map.flush(std::time::Duration::from_secs(2)).await;
            /// if !report.is_complete() {
            ///     return Err("some replicas may not have the write yet");
            /// }
            /// # Ok(())
            /// # }
            /// ```
            #[doc(alias = "read_your_writes")]
            pub async fn flush(&self, within: std::time::Duration) -> $crate::public_types::replication::FlushReport {
                self.local_map().flush(within).await
            }

            /// Closes the shared value on this node. The local copy is first flushed and handed off to other
            /// nodes, which may take up to `within`. The value's memory, name and file lock are then
            /// released.
            ///
            /// Other nodes that have the value open keep their copies, and the file stays on disk. If no
            /// other node has the value open and there is no file, the entries are lost.
            ///
            /// A value cannot be deleted across the whole cluster, because any holder that was offline would
            /// restore it.
            ///
            /// All clones of this handle are closed too: reads find no entries, and writes fail with
            /// [`ShareError::Closed`](crate::ShareError::Closed). Dropping the handles does not close a
            /// value.
            pub async fn close(&self, within: std::time::Duration) -> $crate::public_types::replication::FlushReport {
                self.local_map().close(within).await
            }

            /// Returns a watcher that reports future changes to this shared value, regardless of which node
            /// makes them.
            ///
            /// Create the [`Watcher`](crate::shared_values::Watcher) once, outside of any loop. A new watcher misses the changes that
            /// were made before it.
            pub fn watch(&self) -> $crate::maps::handles::Watcher {
                $crate::maps::handles::Watcher::new(self.local_map())
            }
        }

        /// Creates a readiness check that passes once the shared value is
        /// [synced](crate::shared_values::SyncState::is_synced).
        impl$(<$($element),+>)? From<&$handle$(<$($element),+>)?> for $crate::ReadinessCheck {
            fn from(handle: &$handle$(<$($element),+>)?) -> Self {
                let local_map = std::sync::Arc::clone(handle.local_map());
                let description = format!("the shared value {:?}", &*local_map.name);
                Self::new(description, move || local_map.sync_state().is_synced())
            }
        }

        impl$(<$($element),+>)? std::fmt::Debug for $handle$(<$($element),+>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let name: &str = &self.local_map().name;
                f.debug_tuple(stringify!($handle)).field(&name).finish()
            }
        }
    };
}

pub(super) use replication_methods;
