//! Key rotation: the commands with which one node changes the keys, the label and the encryption
//! mode of the others, and the status that they answer with. Both go over encrypted streams alone.
//!
//! ```text
//! request:  length (command)     answer:  length (status)
//! ```

use crate::keyring::{EncryptionMode, Key, KeyId};
use crate::membership::NodeId;

old_names!(wire::key_rotation);

/// Most bytes of a command.
pub const MAX_ORDER: usize = 2048;

/// Most bytes of a status: sixteen keys and seventeen labels.
pub const MAX_STANDING: usize = 8192;

/// A step of a rotation, for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationCommand {
    /// Report the status.
    Tell,
    /// Accept this key too.
    Install(Key),
    /// Encrypt with the key of that id.
    Use(KeyId),
    /// Remove all keys but that one, which is the primary one.
    Keep(KeyId),
    /// Accept this label too.
    Hear(String),
    /// Send this label.
    Say(String),
    /// Accept no label but this, which is the one sent.
    HearOnly(String),
    /// Change the encryption mode. It only ever becomes stricter.
    Seal(EncryptionMode),
}

impl RotationCommand {
    /// The name of the step, for logs and reports.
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

/// A command with its sender and its receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressedCommand {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The command.
    pub order: RotationCommand,
}

/// The keys, labels and encryption mode of a node after a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationStatus {
    /// The node.
    pub id: NodeId,
    /// Its keys, the primary one first.
    pub keys: Vec<KeyId>,
    /// Its encryption mode.
    pub sealing: EncryptionMode,
    /// The label that it sends.
    pub label: String,
    /// Other labels that it accepts.
    pub hears: Vec<String>,
    /// The reason why the command was not carried out, if it was not.
    pub refused: Option<String>,
}

impl RotationStatus {
    /// Whether this is the status that the command asks for.
    pub fn follows(&self, order: &RotationCommand) -> bool {
        match order {
            RotationCommand::Tell => true,
            RotationCommand::Install(key) => self.keys.contains(&key.id()),
            RotationCommand::Use(id) => self.keys.first() == Some(id),
            RotationCommand::Keep(id) => self.keys == [*id],
            RotationCommand::Hear(label) => self.label == *label || self.hears.contains(label),
            RotationCommand::Say(label) => self.label == *label,
            RotationCommand::HearOnly(label) => self.label == *label && self.hears.is_empty(),
            RotationCommand::Seal(sealing) => self.sealing >= *sealing,
        }
    }
}
