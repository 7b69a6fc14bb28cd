//! Determines which release a member runs.

use actix_memberlist::{Member, View};

/// Returns the version of this build.
pub(crate) fn local_release() -> String {
    env!("CARGO_PKG_VERSION").to_owned()
}

/// Returns the highest wire version that the member supports. Returns `None` if the version is unknown, or if
/// the cluster uses HashiCorp's wire protocol, whose version numbers are unrelated.
pub(crate) fn max_wire_version(view: &View, member: &Member) -> Option<u8> {
    // Only the native wire protocol carries start times.
    let is_native = view.local().started().is_some();
    let max_version = member.versions.protocol.max;
    let is_known = max_version > 0;
    if is_native && is_known { Some(max_version) } else { None }
}
