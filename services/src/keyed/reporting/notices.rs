//! The problems that actors find on their own threads, and that their host counts and logs.

use std::collections::BTreeMap;
use std::sync::Mutex;

use actix_memberlist::internal::lock;

use super::reporter::Reporter;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Notice {
    UnsavedStop,
    UnreadableState,
    UnreadableRequest,
    ErasedFields,
    UnstableText,
}

/// For each kind of notice, the number since the last report and the details of the first.
#[derive(Default)]
pub(crate) struct Notices(Mutex<BTreeMap<Notice, (u64, String)>>);

impl Notices {
    pub(crate) fn add(&self, notice: Notice, details: &str) {
        lock(&self.0).entry(notice).or_insert_with(|| (0, details.to_owned())).0 += 1;
    }

    pub(crate) fn report(&self, reporter: &mut Reporter) {
        let notices = std::mem::take(&mut *lock(&self.0));
        for (notice, (count, details)) in notices {
            let stats = &mut reporter.stats;
            let message = match notice {
                Notice::UnsavedStop => {
                    stats.unsaved_stops += count;
                    "a keyed actor may have lost its last change"
                }
                Notice::UnreadableState => {
                    stats.unreadable_states += count;
                    "this release cannot read some kept states"
                }
                Notice::UnreadableRequest => "cannot decode a request to a keyed actor",
                Notice::ErasedFields => {
                    stats.erased_fields += count;
                    "a change has erased fields that this release does not know"
                }
                Notice::UnstableText => {
                    "an unchanged keyed actor is saved as another text each time, so reads count as changes"
                }
            };
            reporter.warn(message, &details);
        }
    }
}
