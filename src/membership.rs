//! Membership: the member table, the rules for updating it, and the history of suspicions.

pub mod accusation;
pub mod admission;
pub mod member;
pub(crate) mod member_map;
pub(crate) mod name;
pub(crate) mod phase;
pub mod sender_address;
pub mod suspicion;
pub mod table;
pub(crate) mod tags;
pub(crate) mod tombstones;
pub(crate) mod versions;
pub(crate) mod view;

pub use self::accusation::{Accusation, Evidence, Exit};
pub use self::member::{Member, MemberState, NodeId, canonical, check_name};
pub use self::member_map::MemberMap;
pub use self::name::Name;
pub use self::phase::Phase;
pub use self::tags::{PackedTags, Tags};
pub use self::versions::{VersionRange, Versions};
pub use self::view::View;
