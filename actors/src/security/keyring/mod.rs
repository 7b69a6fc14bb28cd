//! A node's keys, label and encryption mode, all of which can change at run time.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use memberlist_protocol::config::ConfigError;
use memberlist_protocol::internal::lock;
use memberlist_protocol::keyring::{EncryptionMode, Key, KeyError, KeyId, Keys};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::key_rotation::{RotationCommand, RotationStatus};
use memberlist_protocol::wire::packet::Labels;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use crate::runtime::now;
use crate::runtime::user_thread::on_own_thread;
use crate::security::revocation::{Connections, Revocation};
use crate::security::rotations::ActiveRotations;

mod file;

pub(crate) use file::{KeyringFile, open};

/// How long a key rotation command waits for the keyring file to be written. The node that sent the command
/// waits longer than this, so it receives an error response instead of timing out.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of replaced keys whose ids are remembered.
const MAX_REPLACED: usize = 64;

/// A node's encryption keys: the primary key, which encrypts outgoing traffic, and further keys that are
/// accepted on incoming traffic.
///
/// Clones share the same keys, as does the handle returned by [`Cluster::keyring`](crate::Cluster::keyring).
/// A change through any handle applies to all nodes that use the keyring.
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
/// With a [keyring file](crate::ClusterBuilder::keyring_file), each change is saved before it takes effect.
/// Methods that change the keyring then block until the write completes.
#[derive(Clone, Debug)]
pub struct Keyring(Arc<KeyringState>);

// A panic cannot leave a partial change, because changes are made on a copy that then replaces the keys.
impl UnwindSafe for Keyring {}
impl RefUnwindSafe for Keyring {}

#[derive(Debug)]
struct KeyringState {
    keys: Mutex<Keys>,
    /// The connections that use the keys. Locked only while `keys` is locked, so none can miss a removal.
    connections: Mutex<Connections>,
    changes: AtomicU64,
    /// The keyring file. This lock is held while a change to the keys is being saved. Reading the keys does
    /// not take the lock.
    file: Mutex<Option<KeyringFile>>,
    /// True if changing the keys may block on disk I/O.
    blocks: AtomicBool,
    /// Allows only one rotation command to write the keyring file at a time, so that a hung disk blocks only
    /// one thread.
    write_permit: Arc<Semaphore>,
    /// The configured key, which may differ from the keys in the keyring file.
    configured: Mutex<Option<Key>>,
    /// The ids of keys that were removed or replaced as the primary key, oldest first.
    replaced: Mutex<Vec<KeyId>>,
}

impl Keyring {
    /// Creates a keyring that contains only the primary key.
    pub fn new(primary: Key) -> Self {
        Self::of(Keys::new(primary))
    }

    pub(crate) fn of(keys: Keys) -> Self {
        Self(Arc::new(KeyringState {
            keys: Mutex::new(keys),
            connections: Mutex::default(),
            changes: AtomicU64::new(0),
            file: Mutex::default(),
            blocks: AtomicBool::new(false),
            write_permit: Arc::new(Semaphore::new(1)),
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
        let mut current = self.keys();
        *current = keys;
        self.0.changes.fetch_add(1, Release);
        lock(&self.0.connections).retain(|key| key.is_some_and(|id| current.find(id).is_some()));
    }

    fn revocation(&self, id: KeyId) -> Revocation {
        let keys = self.keys();
        match keys.find(id) {
            Some(_) => lock(&self.0.connections).register(Some(id)),
            None => Revocation::Revoked,
        }
    }

    /// Records the key from the node's configuration. Also records the ids of the keys that were replaced
    /// before the node started.
    fn remember(&self, configured: Key, replaced: Vec<KeyId>) {
        *lock(&self.0.configured) = Some(configured);
        *lock(&self.0.replaced) = replaced;
    }

    /// Returns the fallback keys to try if peers reject the primary key.
    ///
    /// The fallback keys are the configured key and the keyring's non-primary keys. One of these keys may
    /// work if this node missed the end of a key rotation. Keys that a rotation has replaced are excluded.
    pub(crate) fn others(&self) -> Vec<Key> {
        let configured = lock(&self.0.configured).clone();
        let keys = self.list();
        let replaced = lock(&self.0.replaced).clone();
        let configured = configured.filter(|key| !keys.contains(key));
        let others = keys.iter().skip(1).cloned().chain(configured);
        others.filter(|key| !replaced.contains(&key.id())).collect()
    }

    /// Replaces all keys with `key`. Used after peers have refused the previous keys.
    pub(crate) async fn replace_all(&self, key: Key) -> Result<(), String> {
        let replace = move |keys: &mut Keys| {
            *keys = Keys::new(key);
            Ok(())
        };
        self.change_off_thread(replace).await
    }

    /// Applies a change to the keyring. If the change must be written to disk, it runs on a separate thread.
    async fn change_off_thread(
        &self,
        change: impl FnOnce(&mut Keys) -> Result<(), KeyError> + Send + 'static,
    ) -> Result<(), String> {
        if !self.0.blocks.load(Acquire) {
            return self.change(change).map_err(|error| error.to_string());
        }
        let (ring, write_permit) = (self.clone(), self.0.write_permit.clone().acquire_owned());
        let written = timeout(WRITE_TIMEOUT, async move {
            let write_permit = write_permit.await;
            let changed = on_own_thread("keyring file", move || {
                let changed = ring.change(change);
                drop(write_permit);
                changed
            });
            changed.await
        });
        match written.await {
            Ok(Ok(changed)) => changed.map_err(|error| error.to_string()),
            Ok(Err(trouble)) => Err(format!("cannot write the keyring file: {trouble}")),
            Err(_) => Err(format!("writing the keyring file timed out after {WRITE_TIMEOUT:?}")),
        }
    }

    /// Makes `file` the backing file of this keyring. If the file already contains keys, the caller passes
    /// them in `found`, and they replace the current keys. If `found` is `None`, the current keys are saved
    /// to the file.
    fn store_in(&self, mut file: KeyringFile, found: Option<Keys>) -> Result<(), String> {
        let mut current = lock(&self.0.file);
        if let Some(current) = current.as_ref().filter(|current| current.place() != file.place()) {
            return Err(format!(
                "cannot be used because the keyring is already stored in {}; give each node its own \
                    keyring",
                current.place()
            ));
        }
        match found {
            Some(keys) => self.set(keys),
            None => file.save(&self.keys().clone()).map_err(|error| format!("cannot be written: {error}"))?,
        }
        self.0.blocks.store(file.blocks(), Release);
        *current = Some(file);
        Ok(())
    }

    /// Adds a key, which the node then accepts on incoming traffic. Installing a key again has no effect.
    ///
    /// # Errors
    /// Returns [`KeyError::Full`] if the keyring is full, [`KeyError::SameId`] if a different key has the
    /// same id, or [`KeyError::NotKept`] if the keyring file cannot be written.
    pub fn install(&self, k: Key) -> Result<(), KeyError> {
        self.change(|keys| keys.install(k))
    }

    /// Makes `k` the primary key, which encrypts all subsequent outgoing traffic.
    ///
    /// # Errors
    /// Returns [`KeyError::Unknown`] if the key is not installed, or [`KeyError::NotKept`] if the keyring
    /// file cannot be written.
    pub fn use_key(&self, k: &Key) -> Result<(), KeyError> {
        self.change(|keys| keys.use_key(k.id()))
    }

    /// Removes a key, so that messages encrypted with it are refused. Removing an unknown key has no effect.
    ///
    /// Every connection that was opened with the key is closed. Links reconnect with the primary key and lose
    /// no messages, but uploads in progress on those connections fail.
    ///
    /// # Errors
    /// Returns [`KeyError::IsPrimary`] for the primary key, or [`KeyError::NotKept`] if the keyring file
    /// cannot be written.
    pub fn remove(&self, k: &Key) -> Result<(), KeyError> {
        self.change(|keys| keys.remove(k.id()))
    }

    /// Returns true if the keys are persisted in a [keyring file](crate::ClusterBuilder::keyring_file).
    #[doc(alias = "is_persisted")]
    pub fn is_kept(&self) -> bool {
        self.0.blocks.load(Acquire)
    }

    /// Returns all keys, starting with the primary key.
    pub fn list(&self) -> Vec<Key> {
        self.keys().list().to_vec()
    }
}

/// Returns the updated list of replaced key ids after the keyring has changed from `before` to `keys`. The
/// result starts with `last`, the previous list. It adds the id of each removed key. If the primary key has
/// changed, it also adds the id of the old primary key.
fn replaced(last: &[KeyId], before: &Keys, keys: &Keys) -> Vec<KeyId> {
    let in_use = keys.primary().id();
    let is_replaced = |id: &KeyId| keys.find(*id).is_none() || *id == before.primary().id();
    let new = before.list().iter().map(Key::id).filter(is_replaced);
    let mut all = Vec::new();
    for id in last.iter().copied().chain(new).filter(|id| *id != in_use) {
        all.retain(|known| *known != id);
        all.push(id);
    }
    all.split_off(all.len().saturating_sub(MAX_REPLACED))
}

/// A node's keys, labels and encryption mode, which the `Cluster` handle can change at run time.
#[derive(Debug)]
pub(crate) struct Credentials {
    pub(crate) keyring: Option<Keyring>,
    pub(crate) configured: Labels,
    /// Whether the key and the label come from variables or an agent's settings, and not from the application's code.
    pub(crate) are_from_settings: bool,
    /// Maximum length of a label set at run time, in bytes. Packets reserve no space for a longer label.
    pub(crate) max_label: usize,
    now: Mutex<(Labels, EncryptionMode)>,
    /// The unencrypted connections. Locked only while `now` is locked, so none can miss a change of mode.
    unencrypted: Mutex<Connections>,
    changes: AtomicU64,
    rotations: Mutex<ActiveRotations>,
    /// Notified when a changed label must be saved to the rejoin file.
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
        let (rotations, unencrypted) = Default::default();
        Self {
            keyring,
            configured,
            are_from_settings: false,
            max_label,
            now,
            unencrypted,
            changes,
            rotations,
            relabelled,
        }
    }

    /// Returns a future that completes when this node no longer accepts connections that use `key`. `None`
    /// stands for an unencrypted connection.
    pub(crate) fn revocation(&self, key: Option<KeyId>) -> Revocation {
        let Some(ring) = &self.keyring else { return Revocation::Never };
        if let Some(id) = key {
            return ring.revocation(id);
        }
        let (_, sealing) = &*lock(&self.now);
        match sealing {
            EncryptionMode::Required => Revocation::Revoked,
            _ => lock(&self.unencrypted).register(None),
        }
    }

    /// Returns a revision number that increases whenever the keys, the labels or the encryption mode change.
    pub(crate) fn changes(&self) -> u64 {
        let keys = self.keyring.as_ref().map_or(0, |ring| ring.0.changes.load(Acquire));
        self.changes.load(Acquire) + keys
    }

    pub(crate) fn read(&self) -> CurrentCredentials {
        let (labels, sealing) = lock(&self.now).clone();
        let keys = self.keyring.as_ref().map(Keyring::list).unwrap_or_default();
        CurrentCredentials { labels, sealing, keys }
    }

    /// Returns true if the key may be sent to peers. A manually installed key is never sent.
    pub(crate) fn may_be_sent(&self, id: KeyId) -> bool {
        self.keyring.as_ref().is_some_and(|ring| ring.keys().has_travelled(id))
    }

    /// Returns true if this node encrypts outgoing traffic.
    pub(crate) fn encrypts(&self) -> bool {
        let (_, sealing) = &*lock(&self.now);
        self.keyring.is_some() && *sealing >= EncryptionMode::Outgoing
    }

    /// Returns this node's current key, label and encryption status, which is sent in response to a rotation
    /// command.
    pub(crate) fn status(&self, id: NodeId) -> RotationStatus {
        let CurrentCredentials { labels, sealing, keys } = self.read();
        let keys = keys.iter().map(Key::id).collect();
        RotationStatus { id, keys, sealing, label: labels.own, hears: labels.accepted, refused: None }
    }

    /// Returns true if applying `command` would undo a manual key or label rotation on this node.
    ///
    /// During a manual rotation, the operator may configure a key or label for incoming traffic only. This
    /// node has then completed more steps of the rotation than its peers. A command that switches back to
    /// that key or label would undo those steps.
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

    /// Applies a rotation command. The keyring file, if any, is written before this function returns.
    ///
    /// # Errors
    /// Returns a description of the failure, in which case nothing has changed.
    pub(crate) async fn apply(&self, command: &RotationCommand) -> Result<(), String> {
        // A command that has no effect cannot conflict with another rotation.
        if self.uses(command) {
            return Ok(());
        }
        self.rotations().begin(command, now())?;
        self.apply_to_keys(command).await?;
        self.rotations().applied(command);
        Ok(())
    }

    /// Returns true if this node already uses the command's key or label for outgoing traffic.
    fn uses(&self, command: &RotationCommand) -> bool {
        match command {
            RotationCommand::Use(id) => {
                self.keyring.as_ref().is_some_and(|ring| ring.keys().primary().id() == *id)
            }
            RotationCommand::Say(label) => self.keyring.is_some() && lock(&self.now).0.own == *label,
            _ => false,
        }
    }

    /// Returns the key and label rotations in progress on this node.
    pub(crate) fn rotations(&self) -> MutexGuard<'_, ActiveRotations> {
        lock(&self.rotations)
    }

    async fn apply_to_keys(&self, command: &RotationCommand) -> Result<(), String> {
        let ring = self.keyring.as_ref().ok_or("no key is configured")?;
        match command {
            RotationCommand::Tell => Ok(()),
            RotationCommand::Install(key) => {
                let key = key.clone();
                ring.change_off_thread(move |keys| keys.learn(key)).await
            }
            RotationCommand::Use(id) => {
                let id = *id;
                if ring.keys().find(id).is_none() {
                    return Err(format!("key {id} is not installed"));
                }
                ring.change_off_thread(move |keys| keys.use_key(id)).await
            }
            RotationCommand::Keep(id) => {
                let (id, in_use) = (*id, ring.keys().primary().id());
                if in_use != id {
                    return Err(format!("the primary key is {in_use}, not {id}"));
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
                    return Err("the label is not accepted yet".into());
                }
                labels.accepted.retain(|accepted| accepted != label);
                labels.accepted.push(std::mem::replace(&mut labels.own, label.clone()));
            }
            RotationCommand::HearOnly(label) => {
                if labels.own != *label {
                    return Err("a different label is in use".into());
                }
                labels.accepted.clear();
            }
            RotationCommand::Seal(wanted) => {
                // A command never weakens encryption, and repeating it has no effect.
                sealing = sealing.max(*wanted);
            }
            _ => return Ok(()),
        }
        self.check(&labels).map_err(|error| error.to_string())?;
        *now = (labels, sealing);
        self.changed(sealing);
        Ok(())
    }

    /// Publishes a change of the labels or the encryption mode. The caller holds the lock on `now`.
    fn changed(&self, sealing: EncryptionMode) {
        self.changes.fetch_add(1, Release);
        lock(&self.unencrypted).retain(|_| sealing != EncryptionMode::Required);
        self.relabelled.notify_one();
    }

    fn check(&self, labels: &Labels) -> Result<(), ConfigError> {
        labels.check()?;
        let (longest, max) = (labels.longest(), self.max_label);
        if longest <= max {
            return Ok(());
        }
        let limit = format!("at most {max} bytes at run time, because packets reserve no more space");
        Err(ConfigError::new("label", format!("{longest} bytes long"), limit))
    }

    /// Changes the labels.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the labels are invalid or too long.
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
        self.changed(*sealing);
    }
}
