//! The context of one node, which its actors and its callers share. [`shared::NodeShared`] holds
//! the parts that any thread may use, [`local::NodeLocal`] those that stay on the node's thread, so
//! that they need no locks.

/// Makes all that a part of a node has available through the struct that holds it in a field.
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
pub(crate) mod shared;

pub(crate) use self::local::NodeLocal;
pub(crate) use self::shared::NodeShared;
