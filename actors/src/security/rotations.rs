//! Tracks the key and label rotations in progress on this node.
//!
//! A rotation arrives as three commands, which add the new value, switch to it, and remove the old values. For a
//! key, these are `Install`, `Use` and `Keep`. For a label, they are `Hear`, `Say` and `HearOnly`.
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

/// The key rotation and the label rotation that are in progress, if any.
#[derive(Debug, Default)]
pub(crate) struct ActiveRotations {
    key: Option<Rotation<KeyId>>,
    label: Option<Rotation<String>>,
}

#[derive(Debug)]
struct Rotation<T> {
    /// The key or label to which the rotation is switching.
    target: T,
    last_command_at: Instant,
}

impl ActiveRotations {
    /// Records that a rotation command is about to be applied.
    ///
    /// # Errors
    /// Fails if a rotation to a different key or label is in progress.
    pub(crate) fn begin(&mut self, command: &RotationCommand, now: Instant) -> Result<(), String> {
        match command {
            RotationCommand::Install(key) => start_or_continue(&mut self.key, key.id(), now),
            RotationCommand::Use(id) | RotationCommand::Keep(id) => {
                start_or_continue(&mut self.key, *id, now)
            }
            RotationCommand::Hear(label) | RotationCommand::Say(label) | RotationCommand::HearOnly(label) => {
                start_or_continue(&mut self.label, label.clone(), now)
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

/// Makes the rotation to `target` the `active` one, unless a rotation to another target is still in progress.
fn start_or_continue<T: PartialEq + Display>(
    active: &mut Option<Rotation<T>>,
    target: T,
    now: Instant,
) -> Result<(), String> {
    if let Some(other) = active
        && other.target != target
        && now.saturating_duration_since(other.last_command_at) < ROTATION_TIMEOUT
    {
        return Err(format!("a rotation to {} is already in progress; wait for it to finish", other.target));
    }
    *active = Some(Rotation { target, last_command_at: now });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_blocks_other_rotations_until_it_ends_or_times_out() {
        let mut rotations = ActiveRotations::default();
        let start = Instant::now();
        let to_a = RotationCommand::Say("a".into());
        let to_b = RotationCommand::Hear("b".into());
        let to_c = RotationCommand::Say("c".into());

        assert_eq!(rotations.begin(&to_a, start), Ok(()));
        let conflict = rotations.begin(&to_b, start + ROTATION_TIMEOUT / 2).unwrap_err();
        assert!(conflict.contains("rotation to a is"));

        assert_eq!(rotations.begin(&to_a, start + ROTATION_TIMEOUT / 2), Ok(()));
        assert!(
            rotations.begin(&to_b, start + ROTATION_TIMEOUT).is_err(),
            "the first rotation is still active"
        );
        assert_eq!(rotations.begin(&to_b, start + ROTATION_TIMEOUT * 2), Ok(()));

        rotations.applied(&RotationCommand::HearOnly("b".into()));
        assert_eq!(rotations.begin(&to_c, start + ROTATION_TIMEOUT * 2), Ok(()));
    }
}
