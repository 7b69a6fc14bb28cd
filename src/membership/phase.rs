//! The phase of a replica's life, which travels in a reserved tag.

use std::fmt;

use super::tags::Tags;

/// The key of the tag. Only a member that is starting or leaving has it, so members that know no phases are serving.
const KEY: &str = "@phase";

/// The encoded size of the longest tag, in bytes.
pub(crate) const PHASE_TAG_LEN: usize = 4 + KEY.len() + Phase::Starting.name().len();

/// How far the application on a member has come in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Phase {
    /// The replica has yet to find its cluster, to pass its readiness checks, or to finish its startup.
    Starting,
    /// The replica handles messages.
    #[default]
    Serving,
    /// The replica refuses the messages of its peers, and hands off its work.
    Leaving,
}

impl Phase {
    const fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Serving => "serving",
            Self::Leaving => "leaving",
        }
    }

    /// Returns `tags` with the tag of this phase.
    pub(crate) fn add_to(self, mut tags: Tags) -> Tags {
        tags.insert(KEY.to_owned(), self.name().to_owned());
        tags
    }

    /// Removes the tag of a phase from `tags`, and returns that phase. An unknown value stays, so that it is forwarded.
    pub(crate) fn take_from(tags: &mut Tags) -> Self {
        let Some(value) = tags.get(KEY) else { return Self::Serving };
        let Some(phase) = [Self::Starting, Self::Leaving].into_iter().find(|phase| phase.name() == value)
        else {
            return Self::Serving;
        };
        tags.remove(KEY);
        phase
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
