//! The keys, the label and the encryption mode of a node, which may change while it runs.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use memberlist_protocol::config::ConfigError;
use memberlist_protocol::keyring::{EncryptionMode, Key, KeyError, KeyId, Keys};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::key_rotation::{RotationCommand, RotationStatus};
use memberlist_protocol::wire::packet::Labels;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use crate::runtime::now;
use crate::runtime::user_thread::on_own_thread;
use crate::security::rotations::ActiveRotations;
use crate::supervisor::lock;

mod file;

pub(crate) use file::{KeyringFile, open};

/// The longest time that a rotation command waits for the disk; less than its sender waits for the answer.
const WRITING: Duration = Duration::from_secs(5);

/// The most ids of replaced keys that are kept.
const MAX_REPLACED: usize = 64;

/// The encryption keys of a node: the primary one, with which it encrypts, and others that it still accepts. Clones
/// are the same keyring, and so is the result of [`Cluster::keyring`](crate::Cluster::keyring): a change of one
/// applies to all nodes that use it.
///
/// ```
/// # use actix_memberlist::{Key, KeyError, Keyring};
/// let old = Key::from_hex("000102030405060708090a0b0c0d0e0f")?;
/// let new = Key::from_hex("f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff")?;
/// let ring = Keyring::new(old.clone());
/// ring.install(new.clone())?;
/// ring.use_key(&new)?;
/// ring.remove(&old)?;
/// assert_eq!(ring.list(), [new]);
/// # Ok::<(), KeyError>(())
/// ```
///
/// With a [keyring file](crate::ClusterBuilder::keyring_file) each change is written before it holds, and so before
/// the method returns, which takes as long as the disk does.
#[derive(Clone, Debug)]
pub struct Keyring(Arc<KeyringState>);

// A panic leaves no half-made change behind: a change is made on a copy of the keys, which then takes their place.
impl UnwindSafe for Keyring {}
impl RefUnwindSafe for Keyring {}

#[derive(Debug)]
struct KeyringState {
    keys: Mutex<Keys>,
    changes: AtomicU64,
    /// The file of the keys. A change locks it until it is written; reading the keys does not.
    file: Mutex<Option<KeyringFile>>,
    /// True if a change may block its thread.
    blocks: AtomicBool,
    /// The limit of one command at a time, so that a disk that hangs blocks only one thread.
    turn: Arc<Semaphore>,
    /// The key of the configuration, if the file may have another one.
    configured: Mutex<Option<Key>>,
    /// The keys that were in use or in the ring and have given way to others, the last one at the end.
    replaced: Mutex<Vec<KeyId>>,
}

impl Keyring {
    /// A keyring with one key, the primary one.
    pub fn new(primary: Key) -> Self {
        Self(Arc::new(KeyringState {
            keys: Mutex::new(Keys::new(primary)),
            changes: AtomicU64::new(0),
            file: Mutex::default(),
            blocks: AtomicBool::new(false),
            turn: Arc::new(Semaphore::new(1)),
            configured: Mutex::default(),
            replaced: Mutex::default(),
        }))
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        lock(&self.0.keys)
    }

    fn change(&self, change: impl FnOnce(&mut Keys) -> Result<(), KeyError>) -> Result<(), KeyError> {
        let mut file = lock(&self.0.file);
        let before = self.keys().clone();
        let mut keys = before.clone();
        change(&mut keys)?;
        if before != keys {
            let replaced = replaced(&lock(&self.0.replaced), &before, &keys);
            if let Some(file) = &mut *file {
                let is_known = *lock(&self.0.replaced) == replaced;
                let saved = if is_known { Ok(()) } else { file.save_replaced(&replaced) };
                saved.and_then(|()| file.save(&keys)).map_err(|error| KeyError::NotKept(error.kind()))?;
            }
            *lock(&self.0.replaced) = replaced;
            self.set(keys);
        }
        Ok(())
    }

    fn set(&self, keys: Keys) {
        *self.keys() = keys;
        self.0.changes.fetch_add(1, Release);
    }

    /// Notes the key of the configuration, and those that were replaced before the start.
    fn remember(&self, configured: Key, replaced: Vec<KeyId>) {
        *lock(&self.0.configured) = Some(configured);
        *lock(&self.0.replaced) = replaced;
    }

    /// The keys to try when the other nodes refuse the one in use: the rest of the ring, for a node
    /// that has missed the end of a rotation, and the key of the configuration, but none that was
    /// replaced.
    pub(crate) fn others(&self) -> Vec<Key> {
        let configured = lock(&self.0.configured).clone();
        let keys = self.list();
        let replaced = lock(&self.0.replaced).clone();
        let configured = configured.filter(|key| !keys.contains(key));
        let others = keys.iter().skip(1).cloned().chain(configured);
        others.filter(|key| !replaced.contains(&key.id())).collect()
    }

    /// Replaces all keys, which the other nodes refuse, by this one.
    pub(crate) async fn replace_all(&self, key: Key) -> Result<(), String> {
        let replace = move |keys: &mut Keys| {
            *keys = Keys::new(key);
            Ok(())
        };
        self.change_off_thread(replace).await
    }

    /// Makes a change without blocking this thread while a disk is written.
    async fn change_off_thread(
        &self,
        change: impl FnOnce(&mut Keys) -> Result<(), KeyError> + Send + 'static,
    ) -> Result<(), String> {
        if !self.0.blocks.load(Acquire) {
            return self.change(change).map_err(|error| error.to_string());
        }
        let (ring, turn) = (self.clone(), self.0.turn.clone().acquire_owned());
        let written = timeout(WRITING, async move {
            let turn = turn.await;
            let changed = on_own_thread("keyring file", move || {
                let changed = ring.change(change);
                drop(turn);
                changed
            });
            changed.await
        });
        match written.await {
            Ok(Ok(changed)) => changed.map_err(|error| error.to_string()),
            Ok(Err(trouble)) => Err(format!("its keyring file cannot be written: {trouble}")),
            Err(_) => Err(format!("its keyring file is not written: no answer within {WRITING:?}")),
        }
    }

    /// Stores the keys in that file from now on, beginning with the keys that were found in it, or else the present ones.
    fn store_in(&self, mut file: KeyringFile, found: Option<Keys>) -> Result<(), String> {
        let mut kept = lock(&self.0.file);
        if let Some(kept) = kept.as_ref().filter(|kept| kept.place() != file.place()) {
            return Err(format!(
                "cannot have a ring that is kept in {}: give each node its own",
                kept.place()
            ));
        }
        match found {
            Some(keys) => self.set(keys),
            None => file.save(&self.keys().clone()).map_err(|error| format!("cannot be written: {error}"))?,
        }
        self.0.blocks.store(file.blocks(), Release);
        *kept = Some(file);
        Ok(())
    }

    /// Adds a key that is accepted. Installing a key again changes nothing.
    ///
    /// # Errors
    /// [`KeyError::Full`], [`KeyError::SameId`], [`KeyError::NotKept`].
    pub fn install(&self, k: Key) -> Result<(), KeyError> {
        self.change(|keys| keys.install(k))
    }

    /// Makes a key the primary one, with which the node encrypts from now on.
    ///
    /// # Errors
    /// [`KeyError::Unknown`] unless it was installed; [`KeyError::NotKept`].
    pub fn use_key(&self, k: &Key) -> Result<(), KeyError> {
        self.change(|keys| keys.use_key(k.id()))
    }

    /// Removes a key: messages that are encrypted with it are not accepted any more. Removing an unknown key changes nothing.
    ///
    /// # Errors
    /// [`KeyError::IsPrimary`], [`KeyError::NotKept`].
    pub fn remove(&self, k: &Key) -> Result<(), KeyError> {
        self.change(|keys| keys.remove(k.id()))
    }

    /// Whether a file keeps the keys over a restart ([`ClusterBuilder::keyring_file`](crate::ClusterBuilder::keyring_file)).
    pub fn is_kept(&self) -> bool {
        self.0.blocks.load(Acquire)
    }

    /// All keys, the primary one first.
    pub fn list(&self) -> Vec<Key> {
        self.keys().list().to_vec()
    }
}

/// The replaced keys after a change: besides the `last` ones those that are not in use or in the ring any more.
fn replaced(last: &[KeyId], before: &Keys, keys: &Keys) -> Vec<KeyId> {
    let in_use = keys.primary().id();
    let gives_way = |id: &KeyId| keys.find(*id).is_none() || *id == before.primary().id();
    let new = before.list().iter().map(Key::id).filter(gives_way);
    let mut all = Vec::new();
    for id in last.iter().copied().chain(new).filter(|id| *id != in_use) {
        all.retain(|known| *known != id);
        all.push(id);
    }
    all.split_off(all.len().saturating_sub(MAX_REPLACED))
}

/// The keys, labels and encryption mode of a node, which the handle may change while the node runs.
#[derive(Debug)]
pub(crate) struct Credentials {
    pub(crate) keyring: Option<Keyring>,
    pub(crate) configured: Labels,
    /// The longest label that the node can change to: packets have room for no more.
    pub(crate) max_label: usize,
    now: Mutex<(Labels, EncryptionMode)>,
    changes: AtomicU64,
    rotations: Mutex<ActiveRotations>,
    /// The signal to save a changed label in the snapshot.
    pub(crate) relabelled: Notify,
}

pub(crate) struct CurrentCredentials {
    pub(crate) labels: Labels,
    pub(crate) sealing: EncryptionMode,
    pub(crate) keys: Vec<Key>,
}

impl Credentials {
    pub(crate) fn new(
        keyring: Option<Keyring>,
        labels: Labels,
        sealing: EncryptionMode,
        max_label: usize,
    ) -> Self {
        let configured = labels.clone();
        let (now, changes, relabelled) = (Mutex::new((labels, sealing)), AtomicU64::new(0), Notify::new());
        let rotations = Mutex::default();
        Self { keyring, configured, max_label, now, changes, rotations, relabelled }
    }

    /// A revision number: it differs after each change.
    pub(crate) fn changes(&self) -> u64 {
        let keys = self.keyring.as_ref().map_or(0, |ring| ring.0.changes.load(Acquire));
        self.changes.load(Acquire) + keys
    }

    pub(crate) fn read(&self) -> CurrentCredentials {
        let (labels, sealing) = lock(&self.now).clone();
        let keys = self.keyring.as_ref().map(Keyring::list).unwrap_or_default();
        CurrentCredentials { labels, sealing, keys }
    }

    /// True if the key may be sent to others: one that was installed by hand may not.
    pub(crate) fn may_be_sent(&self, id: KeyId) -> bool {
        self.keyring.as_ref().is_some_and(|ring| ring.keys().has_travelled(id))
    }

    /// True if this node encrypts what it sends.
    pub(crate) fn encrypts(&self) -> bool {
        let (_, sealing) = &*lock(&self.now);
        self.keyring.is_some() && *sealing >= EncryptionMode::Outgoing
    }

    /// The present status, for the sender of a rotation command.
    pub(crate) fn status(&self, id: NodeId) -> RotationStatus {
        let CurrentCredentials { labels, sealing, keys } = self.read();
        let keys = keys.iter().map(Key::id).collect();
        RotationStatus { id, keys, sealing, label: labels.own, hears: labels.accepted, refused: None }
    }

    /// True if the operator of this node has configured the key or label that the command is about, but chosen
    /// another one: the node is ahead of the others in a rotation by hand, and must not be set back.
    pub(crate) fn is_ahead_of(&self, command: &RotationCommand) -> bool {
        match command {
            RotationCommand::Use(id) => self.keyring.as_ref().is_some_and(|ring| {
                let keys = ring.keys();
                keys.find(*id).is_some() && !keys.has_travelled(*id)
            }),
            RotationCommand::Say(label) => {
                let (labels, _) = &*lock(&self.now);
                labels.own == self.configured.own && self.configured.accepted.contains(label)
            }
            _ => false,
        }
    }

    /// Applies a rotation command. A keyring file is written before this returns.
    ///
    /// # Errors
    /// The reason, as a sentence. Nothing has changed then.
    pub(crate) async fn apply(&self, command: &RotationCommand) -> Result<(), String> {
        // A command that changes nothing does not conflict with another change.
        if self.uses(command) {
            return Ok(());
        }
        self.rotations().begin(command, now())?;
        self.apply_to_keys(command).await?;
        self.rotations().applied(command);
        Ok(())
    }

    /// Whether the node sends with the key or the label of the command already.
    fn uses(&self, command: &RotationCommand) -> bool {
        match command {
            RotationCommand::Use(id) => {
                self.keyring.as_ref().is_some_and(|ring| ring.keys().primary().id() == *id)
            }
            RotationCommand::Say(label) => self.keyring.is_some() && lock(&self.now).0.own == *label,
            _ => false,
        }
    }

    /// The changes of the key and of the label that this node takes part in.
    pub(crate) fn rotations(&self) -> MutexGuard<'_, ActiveRotations> {
        lock(&self.rotations)
    }

    async fn apply_to_keys(&self, command: &RotationCommand) -> Result<(), String> {
        let ring = self.keyring.as_ref().ok_or("this node has no key")?;
        match command {
            RotationCommand::Tell => Ok(()),
            RotationCommand::Install(key) => {
                let key = key.clone();
                ring.change_off_thread(move |keys| keys.learn(key)).await
            }
            RotationCommand::Use(id) => {
                let id = *id;
                if ring.keys().find(id).is_none() {
                    return Err(format!("it does not have the key {id}"));
                }
                ring.change_off_thread(move |keys| keys.use_key(id)).await
            }
            RotationCommand::Keep(id) => {
                let (id, in_use) = (*id, ring.keys().primary().id());
                if in_use != id {
                    return Err(format!("another key is in use: {in_use}, not {id}"));
                }
                let keep = move |keys: &mut Keys| {
                    if keys.primary().id() != id {
                        return Err(KeyError::Unknown);
                    }
                    let others: Vec<_> = keys.list()[1..].iter().map(Key::id).collect();
                    others.into_iter().try_for_each(|other| keys.remove(other))
                };
                ring.change_off_thread(keep).await
            }
            RotationCommand::Hear(_)
            | RotationCommand::Say(_)
            | RotationCommand::HearOnly(_)
            | RotationCommand::Seal(_) => self.apply_to_labels(command),
        }
    }

    fn apply_to_labels(&self, command: &RotationCommand) -> Result<(), String> {
        let mut now = lock(&self.now);
        let (mut labels, mut sealing) = now.clone();
        match command {
            RotationCommand::Hear(label) if labels.own != *label && !labels.accepted.contains(label) => {
                labels.accepted.push(label.clone());
            }
            RotationCommand::Say(label) if labels.own != *label => {
                if !labels.accepted.contains(label) {
                    return Err("it does not hear that label yet".into());
                }
                labels.accepted.retain(|accepted| accepted != label);
                labels.accepted.push(std::mem::replace(&mut labels.own, label.clone()));
            }
            RotationCommand::HearOnly(label) => {
                if labels.own != *label {
                    return Err("it says another label".into());
                }
                labels.accepted.clear();
            }
            RotationCommand::Seal(wanted) => {
                // A command never reduces encryption, and a repeated one changes nothing.
                sealing = sealing.max(*wanted);
            }
            _ => return Ok(()),
        }
        self.check(&labels).map_err(|error| error.to_string())?;
        *now = (labels, sealing);
        drop(now);
        self.changed();
        Ok(())
    }

    fn changed(&self) {
        self.changes.fetch_add(1, Release);
        self.relabelled.notify_one();
    }

    fn check(&self, labels: &Labels) -> Result<(), ConfigError> {
        labels.check()?;
        let (longest, max) = (labels.longest(), self.max_label);
        if longest <= max {
            return Ok(());
        }
        let limit = format!("at most {max} bytes while the node runs: packets have room for no more");
        Err(ConfigError::new("label", format!("{longest} bytes long"), limit))
    }

    /// Changes the labels.
    ///
    /// # Errors
    /// [`ConfigError`] names the value and the limit.
    pub(crate) fn set_labels(&self, labels: Labels) -> Result<(), ConfigError> {
        self.check(&labels)?;
        self.change(|now, _| *now = labels);
        Ok(())
    }

    pub(crate) fn set_sealing(&self, sealing: EncryptionMode) {
        self.change(|_, now| *now = sealing);
    }

    fn change(&self, change: impl FnOnce(&mut Labels, &mut EncryptionMode)) {
        let (labels, sealing) = &mut *lock(&self.now);
        change(labels, sealing);
        self.changed();
    }
}
