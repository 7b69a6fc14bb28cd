//! Determines which release a member runs.

use actix_memberlist::{Member, View};

/// The releases whose reports contain no version, by their highest wire version. Each of these releases raised
/// the wire version, so the wire version identifies the release.
const EARLY_RELEASES: [(u8, &str); 3] = [(1, "0.1.0"), (2, "0.1.1"), (3, "0.1.2")];

/// Returns the version of this build.
pub(crate) fn own() -> String {
    env!("CARGO_PKG_VERSION").to_owned()
}

/// Returns the highest wire version that the member supports. Returns `None` if the version is unknown, or if
/// the cluster uses HashiCorp's wire protocol, whose version numbers are unrelated.
pub(crate) fn wire(view: &View, member: &Member) -> Option<u8> {
    // Only the native wire protocol carries start times.
    let is_native = view.local().started().is_some();
    Some(member.versions.protocol.max).filter(|max| is_native && *max > 0)
}

/// Returns the member's release, if it can be determined without asking the member.
pub(crate) fn of(view: &View, member: &Member) -> Option<String> {
    if member.id == view.local().id {
        return Some(own());
    }
    let wire = wire(view, member)?;
    EARLY_RELEASES.iter().find(|(max, _)| *max == wire).map(|(_, release)| (*release).to_owned())
}
