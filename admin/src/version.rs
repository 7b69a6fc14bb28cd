//! Determines which release a member runs.

use actix_memberlist::{Member, View};

/// The releases whose reports contain no version, by their highest wire version. Each of these releases raised
/// the wire version, so the wire version identifies the release.
const EARLY_RELEASES: [(u8, &str); 3] = [(1, "0.1.0"), (2, "0.1.1"), (3, "0.1.2")];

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

/// Returns the member's release, if it can be determined without asking the member.
pub(crate) fn release_of(view: &View, member: &Member) -> Option<String> {
    if member.id == view.local().id {
        return Some(local_release());
    }

    let wire_version = max_wire_version(view, member)?;
    let (_, release) = EARLY_RELEASES.into_iter().find(|(max_version, _)| *max_version == wire_version)?;
    Some(release.to_owned())
}
