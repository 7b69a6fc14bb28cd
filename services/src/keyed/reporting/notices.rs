//! The problems that actors find on their own threads, and that their host counts and logs.

use std::collections::BTreeMap;
use std::sync::Mutex;

use actix_memberlist::internal::lock;

use super::reporter::Reporter;

/// A kind of problem. [`Notices::report`] has the message for each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Notice {
    UnsavedStop,
    UnreadableState,
    UnreadableRequest,
    ErasedFields,
    UnstableText,
}

/// The occurrences of one kind of problem since the last report.
struct Occurrences {
    count: u64,
    first_details: String,
}

#[derive(Default)]
pub(crate) struct Notices {
    unreported: Mutex<BTreeMap<Notice, Occurrences>>,
}

impl Notices {
    pub(crate) fn add(&self, notice: Notice, details: &str) {
        let mut unreported = lock(&self.unreported);
        let occurrences = unreported
            .entry(notice)
            .or_insert_with(|| Occurrences { count: 0, first_details: details.to_owned() });
        occurrences.count += 1;
    }

    /// Counts and logs the problems that were added since the last call.
    pub(crate) fn report(&self, reporter: &mut Reporter) {
        let unreported = std::mem::take(&mut *lock(&self.unreported));

        for (notice, Occurrences { count, first_details }) in unreported {
            let stats = &mut reporter.stats;
            match notice {
                Notice::UnsavedStop => stats.unsaved_stops += count,
                Notice::UnreadableState => stats.unreadable_states += count,
                Notice::ErasedFields => stats.erased_fields += count,
                Notice::UnreadableRequest | Notice::UnstableText => {}
            }

            let message = match notice {
                Notice::UnsavedStop => "a keyed actor may have lost its last change",
                Notice::UnreadableState => "this release cannot read some kept states",
                Notice::UnreadableRequest => "cannot decode a request to a keyed actor",
                Notice::ErasedFields => "a change of a kept state was refused",
                Notice::UnstableText => {
                    "an unchanged keyed actor is saved as another text each time, so reads count as changes"
                }
            };
            reporter.warn(message, &first_details);
        }
    }
}
