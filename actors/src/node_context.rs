//! The per-node state that actors and callers share.
//!
//! [`shared::NodeShared`] holds the parts that any thread may use. [`local::NodeLocal`] holds the parts that
//! stay on the node's thread and therefore need no locks. [`packets`] sends packets, and [`held_packets`]
//! stores packets for a retry.

/// Implements `Deref` for a struct, so that the struct dereferences to the node context stored in one of its
/// fields.
macro_rules! deref_to {
    ($holder:ident . $field:ident: $part:ty) => {
        impl std::ops::Deref for $holder {
            type Target = $part;

            fn deref(&self) -> &$part {
                &self.$field
            }
        }
    };
}

pub(crate) use deref_to;

pub(crate) mod held_packets;
pub(crate) mod local;
pub(crate) mod packets;
mod probation;
mod routes;
pub(crate) mod shared;

pub(crate) use self::local::NodeLocal;
pub(crate) use self::shared::NodeShared;
