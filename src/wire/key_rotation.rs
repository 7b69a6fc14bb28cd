//! Key rotation messages. A command changes a peer's keys, label or encryption mode, and the peer responds
//! with its status. Both messages are sent only over encrypted streams.
//!
//! ```text
//! request:  length (command)     response:  length (status)
//! ```

use crate::keyring::{EncryptionMode, Key, KeyId};
use crate::membership::NodeId;

/// Maximum size of an encoded command, in bytes.
pub const MAX_ORDER: usize = 2048;

/// Maximum size of an encoded status, in bytes. This is enough for a status with 16 keys and 17 labels.
pub const MAX_STANDING: usize = 8192;

/// A command that makes one node perform one step of a rotation. A rotation changes the encryption keys, the
/// cluster label or the encryption mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationCommand {
    /// Report the status without changing anything.
    Tell,
    /// Add this key for decryption.
    Install(Key),
    /// Make the key with this ID the primary key.
    Use(KeyId),
    /// Remove all other encryption keys and keep only the key with this ID. That key must be the primary
    /// key.
    Keep(KeyId),
    /// Accept incoming traffic with this cluster label, in addition to the labels already accepted.
    Hear(String),
    /// Use this label for outgoing traffic.
    Say(String),
    /// Accept only this cluster label on incoming traffic. The node must already use this label for outgoing
    /// traffic.
    HearOnly(String),
    /// Change the encryption mode. The mode can only become stricter.
    Seal(EncryptionMode),
}

impl RotationCommand {
    /// Returns the name of the rotation step that this command performs, for use in logs and reports.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Tell => "tell",
            Self::Install(_) => "install",
            Self::Use(_) => "use",
            Self::Keep(_) => "remove",
            Self::Hear(_) => "hear",
            Self::Say(_) => "say",
            Self::HearOnly(_) => "hear only",
            Self::Seal(EncryptionMode::Required) => "require seals",
            Self::Seal(_) => "seal",
        }
    }
}

/// A command with its sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressedCommand {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The command.
    pub order: RotationCommand,
}

/// The status that a node reports after handling a rotation command. It lists the node's encryption keys,
/// cluster labels and encryption mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationStatus {
    /// The reporting node.
    pub id: NodeId,
    /// The node's key IDs, starting with the primary key.
    pub keys: Vec<KeyId>,
    /// The node's encryption mode.
    pub sealing: EncryptionMode,
    /// The label of the node's outgoing traffic.
    pub label: String,
    /// The cluster labels that the node accepts in addition to its own `label`.
    pub hears: Vec<String>,
    /// The reason why the command was rejected, if it was.
    pub refused: Option<String>,
}

impl RotationStatus {
    /// Returns whether this status shows that the command has taken effect.
    pub fn follows(&self, command: &RotationCommand) -> bool {
        match command {
            RotationCommand::Tell => true,
            RotationCommand::Install(key) => self.keys.contains(&key.id()),
            RotationCommand::Use(id) => self.keys.first() == Some(id),
            RotationCommand::Keep(id) => self.keys == [*id],
            RotationCommand::Hear(label) => self.label == *label || self.hears.contains(label),
            RotationCommand::Say(label) => self.label == *label,
            RotationCommand::HearOnly(label) => self.label == *label && self.hears.is_empty(),
            // The modes are ordered by strictness, and a stricter mode also satisfies the command.
            RotationCommand::Seal(mode) => self.sealing >= *mode,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key::from_bytes(&[byte; 32]).unwrap()
    }

    #[test]
    fn status_follows_a_command_only_after_it_has_taken_effect() {
        let during = RotationStatus {
            id: NodeId::new("a", 1),
            keys: vec![key(1).id(), key(2).id()],
            sealing: EncryptionMode::Outgoing,
            label: "new".into(),
            hears: vec!["old".into()],
            refused: None,
        };
        let after = RotationStatus { keys: vec![key(1).id()], hears: Vec::new(), ..during.clone() };

        // Each command, and whether the two statuses follow it.
        let cases = [
            (RotationCommand::Install(key(2)), [true, false]),
            (RotationCommand::Use(key(1).id()), [true, true]),
            (RotationCommand::Use(key(2).id()), [false, false]),
            (RotationCommand::Keep(key(1).id()), [false, true]),
            (RotationCommand::Hear("new".into()), [true, true]),
            (RotationCommand::Hear("old".into()), [true, false]),
            (RotationCommand::Say("new".into()), [true, true]),
            (RotationCommand::Say("old".into()), [false, false]),
            (RotationCommand::HearOnly("new".into()), [false, true]),
            (RotationCommand::HearOnly("old".into()), [false, false]),
            (RotationCommand::Seal(EncryptionMode::Off), [true, true]),
            (RotationCommand::Seal(EncryptionMode::Outgoing), [true, true]),
            (RotationCommand::Seal(EncryptionMode::Required), [false, false]),
        ];
        for (command, expected) in cases {
            assert_eq!([during.follows(&command), after.follows(&command)], expected, "{command:?}");
        }
    }
}
