//! Tracks the key and label rotations in progress on this node.
//!
//! Only one rotation of each kind may run at a time. Two concurrent rotations would remove each other's new
//! key or label, and split the cluster.

use std::fmt::Display;
use std::time::{Duration, Instant};

use memberlist_protocol::keyring::KeyId;
use memberlist_protocol::wire::key_rotation::RotationCommand;

/// The time after which an unfinished key or label rotation stops blocking other rotations. It is measured
/// from the rotation's most recent command.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The new key and the new label to which the rotations in progress are switching.
#[derive(Debug, Default)]
pub(crate) struct ActiveRotations {
    key: Option<(KeyId, Instant)>,
    label: Option<(String, Instant)>,
}

impl ActiveRotations {
    /// Records that a rotation command is about to be applied.
    ///
    /// # Errors
    /// Fails if a rotation to a different key or label is in progress.
    pub(crate) fn begin(&mut self, command: &RotationCommand, now: Instant) -> Result<(), String> {
        match command {
            RotationCommand::Install(key) => enter(&mut self.key, key.id(), now),
            RotationCommand::Use(id) | RotationCommand::Keep(id) => enter(&mut self.key, *id, now),
            RotationCommand::Hear(label) | RotationCommand::Say(label) | RotationCommand::HearOnly(label) => {
                enter(&mut self.label, label.clone(), now)
            }
            RotationCommand::Tell | RotationCommand::Seal(_) => Ok(()),
        }
    }

    /// Records that a rotation command was applied. If it was the final command of a rotation, that rotation
    /// is no longer in progress.
    pub(crate) fn applied(&mut self, command: &RotationCommand) {
        match command {
            RotationCommand::Keep(_) => self.key = None,
            RotationCommand::HearOnly(_) => self.label = None,
            _ => {}
        }
    }

    /// Clears the record of rotations in progress. Called when the commands received so far only updated a
    /// joining node's key or label. Such commands are not part of a cluster-wide rotation.
    pub(crate) fn forget(&mut self) {
        *self = Self::default();
    }
}

fn enter<T: PartialEq + Display>(
    active: &mut Option<(T, Instant)>,
    wanted: T,
    now: Instant,
) -> Result<(), String> {
    if let Some((other, last)) = active
        && *other != wanted
        && now.saturating_duration_since(*last) < ROTATION_TIMEOUT
    {
        return Err(format!("a rotation to {other} is already in progress; wait for it to finish"));
    }
    *active = Some((wanted, now));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_blocks_other_rotations_until_it_ends_or_times_out() {
        let (mut changes, start) = (ActiveRotations::default(), Instant::now());
        let (say, hear) =
            (|label: &str| RotationCommand::Say(label.into()), RotationCommand::Hear("b".into()));
        assert_eq!(changes.begin(&say("a"), start), Ok(()));
        assert!(changes.begin(&hear, start + ROTATION_TIMEOUT / 2).unwrap_err().contains("rotation to a is"));
        assert_eq!(changes.begin(&say("a"), start + ROTATION_TIMEOUT / 2), Ok(()));
        assert!(
            changes.begin(&hear, start + ROTATION_TIMEOUT).is_err(),
            "the first rotation is still active"
        );
        assert_eq!(changes.begin(&hear, start + ROTATION_TIMEOUT * 2), Ok(()));
        changes.applied(&RotationCommand::HearOnly("b".into()));
        assert_eq!(changes.begin(&say("c"), start + ROTATION_TIMEOUT * 2), Ok(()));
    }
}
