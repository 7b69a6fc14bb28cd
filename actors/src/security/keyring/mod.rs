//! A node's keys, labels and encryption mode, all of which can change at run time.
//!
//! [`Keyring`] is the public handle to the keys. [`Credentials`] adds the cluster labels and the encryption mode,
//! which is also called `sealing`. It applies the [`RotationCommand`]s with which one node changes the key or the
//! label of a whole cluster.

use std::io;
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

use file::Unusable;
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
///
/// If an existing keyring file is not writable, the node starts, but a rotation fails on this node. If other users
/// can read the file, the node logs a warning.
///
/// If a member refuses the key from the file, the node asks that member to prove that it has the configured key.
/// Until the proof arrives, the node sends nothing in plaintext, and accepts no other traffic that is encrypted
/// with the configured key. Without a keyring file, a node never switches between its configured keys.
///
/// # Encryption
///
/// A keyring holds at most 16 keys. The length of a key selects AES-128, AES-192 or AES-256, in GCM mode. Each
/// start of a node derives its own key with HKDF-SHA256, so there is no limit on the amount of data that one
/// cluster key may encrypt. Only the addressed instance of a node accepts a packet, and only once. The exception is
/// a ping to a node whose instance the sender does not know.
///
/// The label and the key ID are authenticated, but not encrypted. A sender with a wrong label or key learns only
/// that its label or key does not match. The refusing node logs the labels or key IDs of both sides.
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
    /// The number of times that the keys have changed.
    changes: AtomicU64,
    /// The keyring file. This lock is held while a change to the keys is being saved. Reading the keys does
    /// not take the lock.
    file: Mutex<Option<KeyringFile>>,
    /// Whether the keyring file is on a disk, so that changing the keys may block. This can be read without
    /// `file`'s lock.
    is_on_disk: AtomicBool,
    /// Allows only one rotation command to write the keyring file at a time, so that a hung disk blocks only
    /// one thread.
    write_permit: Arc<Semaphore>,
    /// The configured key, which may differ from the keys in the keyring file.
    configured: Mutex<Option<Key>>,
    /// The ids of the keys with which a node without a keyring file has started.
    fixed: Mutex<Vec<KeyId>>,
    /// The ids of keys that were removed or replaced as the primary key, oldest first.
    replaced: Mutex<Vec<KeyId>>,
}

impl Keyring {
    /// Creates a keyring that contains only the primary key.
    pub fn new(primary: Key) -> Self {
        Self::of(Keys::new(primary))
    }

    pub(crate) fn of(keys: Keys) -> Self {
        let state = KeyringState {
            keys: Mutex::new(keys),
            connections: Mutex::default(),
            changes: AtomicU64::new(0),
            file: Mutex::default(),
            is_on_disk: AtomicBool::new(false),
            write_permit: Arc::new(Semaphore::new(1)),
            configured: Mutex::default(),
            fixed: Mutex::default(),
            replaced: Mutex::default(),
        };
        Self(Arc::new(state))
    }

    /// Adds a key, which the node then accepts on incoming traffic. Installing a key again has no effect.
    ///
    /// # Errors
    /// Returns [`KeyError::Full`] if the keyring is full, [`KeyError::SameId`] if a different key has the
    /// same id, or [`KeyError::NotKept`] if the keyring file cannot be written.
    pub fn install(&self, key: Key) -> Result<(), KeyError> {
        self.change(|keys| keys.install(key))
    }

    /// Makes `key` the primary key, which encrypts all subsequent outgoing traffic.
    ///
    /// # Errors
    /// Returns [`KeyError::Unknown`] if the key is not installed, or [`KeyError::NotKept`] if the keyring
    /// file cannot be written.
    pub fn use_key(&self, key: &Key) -> Result<(), KeyError> {
        self.change(|keys| keys.use_key(key.id()))
    }

    /// Removes a key, so that messages encrypted with it are refused. Removing an unknown key has no effect.
    ///
    /// Every connection that was opened with the key is closed. Links reconnect with the primary key and lose
    /// no messages, but uploads in progress on those connections fail with an unknown outcome. Within a second,
    /// no message passes between this node and a host that has only the removed key.
    ///
    /// # Errors
    /// Returns [`KeyError::IsPrimary`] for the primary key, or [`KeyError::NotKept`] if the keyring file
    /// cannot be written.
    pub fn remove(&self, key: &Key) -> Result<(), KeyError> {
        self.change(|keys| keys.remove(key.id()))
    }

    /// Returns true if the keys are persisted in a [keyring file](crate::ClusterBuilder::keyring_file).
    #[doc(alias = "is_persisted")]
    pub fn is_kept(&self) -> bool {
        self.state().is_on_disk.load(Acquire)
    }

    /// Returns all keys, starting with the primary key.
    pub fn list(&self) -> Vec<Key> {
        self.keys().list().to_vec()
    }

    /// Returns the fallback keys to try if peers reject the primary key.
    ///
    /// The fallback keys are the configured key and the keyring's non-primary keys. One of these keys may
    /// work if this node missed the end of a key rotation. Keys that a rotation has replaced are excluded.
    /// So are the [fixed keys](Self::fix_configured_keys).
    pub(crate) fn fallback_keys(&self) -> Vec<Key> {
        let configured_key = lock(&self.state().configured).clone();
        let installed_keys = self.list();
        let mut excluded_ids = lock(&self.state().replaced).clone();
        excluded_ids.extend(&*lock(&self.state().fixed));

        let non_primary_keys = installed_keys.iter().skip(1).cloned();
        let uninstalled_key = configured_key.filter(|key| !installed_keys.contains(key));
        non_primary_keys.chain(uninstalled_key).filter(|key| !excluded_ids.contains(&key.id())).collect()
    }

    /// Without a keyring file, exempts the current keys from the fallback. Their order is then one step of a rotation by
    /// rollouts, and nothing shows whether a secondary key is the next key, or the leaked one.
    fn fix_configured_keys(&self) {
        let has_file = lock(&self.state().file).is_some();
        if !has_file {
            let ids = self.keys().list().iter().map(Key::id).collect();
            *lock(&self.state().fixed) = ids;
        }
    }

    /// Makes `key` the primary key, and removes all others except the fixed keys. Used after peers have refused the
    /// previous primary key.
    pub(crate) async fn fall_back_to(&self, key: Key) -> Result<(), String> {
        let fixed_ids = lock(&self.state().fixed).clone();
        let replace = move |keys: &mut Keys| {
            let previous = std::mem::replace(keys, Keys::new(key));
            for fixed_key in previous.list().iter().filter(|key| fixed_ids.contains(&key.id())) {
                keys.install(fixed_key.clone())?;
            }
            Ok(())
        };
        self.change_off_thread(replace).await
    }

    /// Adds a key that a peer has sent.
    async fn learn(&self, key: Key) -> Result<(), String> {
        self.change_off_thread(move |keys| keys.learn(key)).await
    }

    async fn make_primary(&self, id: KeyId) -> Result<(), String> {
        if self.keys().find(id).is_none() {
            return Err(format!("key {id} is not installed"));
        }
        self.change_off_thread(move |keys| keys.use_key(id)).await
    }

    /// Removes all keys except `id`, which must be the primary key.
    async fn keep_only(&self, id: KeyId) -> Result<(), String> {
        let primary_id = self.keys().primary().id();
        if primary_id != id {
            return Err(format!("the primary key is {primary_id}, not {id}"));
        }

        let remove_others = move |keys: &mut Keys| {
            // The primary key may have changed since the check above.
            if keys.primary().id() != id {
                return Err(KeyError::Unknown);
            }
            let other_ids: Vec<_> = keys.list()[1..].iter().map(Key::id).collect();
            for other_id in other_ids {
                keys.remove(other_id)?;
            }
            Ok(())
        };
        self.change_off_thread(remove_others).await
    }

    /// Like [`change`](Self::change), but runs on a separate thread if the change must be written to disk.
    async fn change_off_thread(
        &self,
        edit: impl FnOnce(&mut Keys) -> Result<(), KeyError> + Send + 'static,
    ) -> Result<(), String> {
        let may_block = self.state().is_on_disk.load(Acquire);
        if !may_block {
            return self.change(edit).map_err(|error| error.to_string());
        }

        let keyring = self.clone();
        let writing = async move {
            let permit = keyring.state().write_permit.clone().acquire_owned().await;
            // The thread holds the permit, because it continues after a timeout.
            let write = move || {
                let result = keyring.change(edit);
                drop(permit);
                result
            };
            on_own_thread("keyring file", write).await
        };

        match timeout(WRITE_TIMEOUT, writing).await {
            Ok(Ok(result)) => result.map_err(|error| error.to_string()),
            Ok(Err(thread_error)) => Err(format!("cannot write the keyring file: {thread_error}")),
            Err(_) => Err(format!("writing the keyring file timed out after {WRITE_TIMEOUT:?}")),
        }
    }

    /// Applies `edit` to a copy of the keys, saves that copy to the keyring file, and only then puts it to use.
    fn change(&self, edit: impl FnOnce(&mut Keys) -> Result<(), KeyError>) -> Result<(), KeyError> {
        let state = self.state();
        // This lock is held to the end, even without a file, so that concurrent changes cannot overwrite each other.
        let mut file = lock(&state.file);
        let old_keys = self.keys().clone();
        let mut new_keys = old_keys.clone();
        edit(&mut new_keys)?;
        if old_keys == new_keys {
            return Ok(());
        }

        let replaced_ids = updated_replaced_ids(&lock(&state.replaced), &old_keys, &new_keys);
        if let Some(file) = &mut *file {
            self.save(file, &new_keys, &replaced_ids).map_err(|error| KeyError::NotKept(error.kind()))?;
        }

        *lock(&state.replaced) = replaced_ids;
        self.set(new_keys);
        Ok(())
    }

    /// Writes the ids of the replaced keys before the keys, so that the list is complete even if the second write
    /// fails.
    fn save(&self, file: &mut KeyringFile, keys: &Keys, replaced_ids: &[KeyId]) -> io::Result<()> {
        let have_ids_changed = *lock(&self.state().replaced) != replaced_ids;
        if have_ids_changed {
            file.save_replaced(replaced_ids)?;
        }
        file.save(keys)
    }

    /// Replaces the keys, and revokes the connections whose key is gone.
    fn set(&self, new_keys: Keys) {
        let mut keys = self.keys();
        *keys = new_keys;
        self.state().changes.fetch_add(1, Release);

        let is_installed = |id| keys.find(id).is_some();
        lock(&self.state().connections).retain(|key_id| key_id.is_some_and(is_installed));
    }

    /// Returns a future that completes when the key `id` is removed.
    fn revocation(&self, id: KeyId) -> Revocation {
        let keys = self.keys();
        match keys.find(id) {
            Some(_) => lock(&self.state().connections).register(Some(id)),
            None => Revocation::Revoked,
        }
    }

    /// Records the key from the node's configuration, and the ids of the keys that were replaced before the node
    /// started.
    fn set_history(&self, configured_key: Key, replaced_ids: Vec<KeyId>) {
        *lock(&self.state().configured) = Some(configured_key);
        *lock(&self.state().replaced) = replaced_ids;
    }

    /// Makes `file` the backing file of this keyring. If the file already contains keys, the caller passes
    /// them in `stored_keys`, and they replace the current keys. Otherwise, the current keys are saved to the
    /// file.
    fn store_in(&self, mut file: KeyringFile, stored_keys: Option<Keys>) -> Result<(), Unusable> {
        let mut backing_file = lock(&self.state().file);
        if let Some(other_file) = &*backing_file
            && other_file.location() != file.location()
        {
            return Err(Unusable::Because(format!(
                "cannot be used because the keyring is already stored in {}; give each node its own \
                    keyring",
                other_file.location()
            )));
        }

        if let Some(keys) = stored_keys {
            self.set(keys);
        } else {
            file.save(&self.keys().clone()).map_err(Unusable::Write)?;
        }

        self.state().is_on_disk.store(file.may_block(), Release);
        *backing_file = Some(file);
        Ok(())
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        lock(&self.state().keys)
    }

    fn state(&self) -> &KeyringState {
        &self.0
    }
}

/// Returns the ids of the replaced keys, oldest first, after a change from `old_keys` to `new_keys`.
///
/// The result starts with `previous_ids`. It adds the id of each removed key, and the id of the old primary key.
/// It never contains the id of the new primary key.
fn updated_replaced_ids(previous_ids: &[KeyId], old_keys: &Keys, new_keys: &Keys) -> Vec<KeyId> {
    let is_replaced = |id: &KeyId| new_keys.find(*id).is_none() || *id == old_keys.primary().id();
    let newly_replaced = old_keys.list().iter().map(Key::id).filter(is_replaced);

    let mut ids = Vec::new();
    for id in previous_ids.iter().copied().chain(newly_replaced) {
        if id != new_keys.primary().id() {
            // A key that is replaced again moves to the end.
            ids.retain(|known_id| *known_id != id);
            ids.push(id);
        }
    }

    let excess = ids.len().saturating_sub(MAX_REPLACED);
    ids.split_off(excess)
}

/// A node's keys, labels and encryption mode, which the `Cluster` handle can change at run time.
#[derive(Debug)]
pub(crate) struct Credentials {
    pub(crate) keyring: Option<Keyring>,
    /// The labels from the node's configuration, which a rotation does not change.
    pub(crate) configured: Labels,
    /// Whether the key and the label come from variables or an agent's settings, and not from the application's code.
    pub(crate) are_from_settings: bool,
    /// Maximum length of a label set at run time, in bytes. Packets reserve no space for a longer label.
    pub(crate) max_label: usize,
    current: Mutex<LabelsAndMode>,
    /// The unencrypted connections. Locked only while `current` is locked, so none can miss a change of mode.
    unencrypted: Mutex<Connections>,
    /// The number of times that `current` has changed.
    changes: AtomicU64,
    rotations: Mutex<ActiveRotations>,
    /// Notified when a changed label must be saved to the rejoin file.
    pub(crate) relabelled: Notify,
}

#[derive(Clone, Debug)]
struct LabelsAndMode {
    labels: Labels,
    sealing: EncryptionMode,
}

/// A copy of a node's [`Credentials`] at one moment.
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
        if let Some(keyring) = &keyring {
            keyring.fix_configured_keys();
        }

        Self {
            keyring,
            configured: labels.clone(),
            are_from_settings: false,
            max_label,
            current: Mutex::new(LabelsAndMode { labels, sealing }),
            unencrypted: Mutex::default(),
            changes: AtomicU64::new(0),
            rotations: Mutex::default(),
            relabelled: Notify::new(),
        }
    }

    /// Returns a future that completes when this node no longer accepts connections that use `key`. `None`
    /// stands for an unencrypted connection.
    pub(crate) fn revocation(&self, key: Option<KeyId>) -> Revocation {
        let Some(keyring) = &self.keyring else { return Revocation::Never };
        if let Some(id) = key {
            return keyring.revocation(id);
        }

        // An unencrypted connection is accepted until encryption becomes required.
        let current = lock(&self.current);
        match current.sealing {
            EncryptionMode::Required => Revocation::Revoked,
            _ => lock(&self.unencrypted).register(None),
        }
    }

    /// Returns a number that increases whenever the keys, the labels or the encryption mode change.
    pub(crate) fn revision(&self) -> u64 {
        let key_changes = self.keyring.as_ref().map_or(0, |keyring| keyring.state().changes.load(Acquire));
        self.changes.load(Acquire) + key_changes
    }

    pub(crate) fn read(&self) -> CurrentCredentials {
        let LabelsAndMode { labels, sealing } = lock(&self.current).clone();
        let keys = self.keyring.as_ref().map_or_default(Keyring::list);
        CurrentCredentials { labels, sealing, keys }
    }

    /// Returns true if the key may be sent to peers, because it has already travelled in a rotation command. A
    /// manually installed key is never sent.
    pub(crate) fn may_be_sent(&self, id: KeyId) -> bool {
        self.keyring.as_ref().is_some_and(|keyring| keyring.keys().has_travelled(id))
    }

    /// Returns true if this node encrypts outgoing traffic.
    pub(crate) fn encrypts(&self) -> bool {
        let sealing = lock(&self.current).sealing;
        self.keyring.is_some() && sealing >= EncryptionMode::Outgoing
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
    /// In such a rotation, the operator configures the new value for outgoing traffic, and keeps the old value for
    /// incoming traffic only. This node is then ahead of the peers that still send the old value, and must not follow a
    /// command that switches back to it.
    pub(crate) fn is_ahead_of(&self, command: &RotationCommand) -> bool {
        match command {
            RotationCommand::Use(id) => {
                let Some(keyring) = &self.keyring else { return false };
                let keys = keyring.keys();
                // A key that has not arrived in a rotation command was installed manually.
                keys.find(*id).is_some() && !keys.has_travelled(*id)
            }
            RotationCommand::Say(label) => {
                // The operator has configured `label` as accepted only, and no rotation has overridden that since.
                let has_configured_label = lock(&self.current).labels.own == self.configured.own;
                has_configured_label && self.configured.accepted.contains(label)
            }
            _ => false,
        }
    }

    /// Applies a rotation command. The keyring file, if any, is written before this function returns.
    ///
    /// # Errors
    /// Returns a description of the failure, in which case the keys and labels are unchanged.
    pub(crate) async fn apply(&self, command: &RotationCommand) -> Result<(), String> {
        // A command that has no effect cannot conflict with another rotation.
        if self.already_uses(command) {
            return Ok(());
        }

        // This fails if a rotation to another key or label is in progress.
        self.rotations().begin(command, now())?;
        // A failure does not end the rotation, which stays in progress until it completes or times out.
        self.execute(command).await?;
        self.rotations().applied(command);
        Ok(())
    }

    /// Returns the key and label rotations in progress on this node.
    pub(crate) fn rotations(&self) -> MutexGuard<'_, ActiveRotations> {
        lock(&self.rotations)
    }

    /// Returns true if this node already uses the command's key or label for outgoing traffic.
    fn already_uses(&self, command: &RotationCommand) -> bool {
        let Some(keyring) = &self.keyring else { return false };
        match command {
            RotationCommand::Use(id) => keyring.keys().primary().id() == *id,
            RotationCommand::Say(label) => lock(&self.current).labels.own == *label,
            _ => false,
        }
    }

    async fn execute(&self, command: &RotationCommand) -> Result<(), String> {
        let keyring = self.keyring.as_ref().ok_or("no key is configured")?;
        match command {
            // This command only asks for the status.
            RotationCommand::Tell => Ok(()),
            RotationCommand::Install(key) => keyring.learn(key.clone()).await,
            RotationCommand::Use(id) => keyring.make_primary(*id).await,
            RotationCommand::Keep(id) => keyring.keep_only(*id).await,
            RotationCommand::Hear(label) => self.accept_label(label),
            RotationCommand::Say(label) => self.use_label(label),
            RotationCommand::HearOnly(label) => self.accept_only_label(label),
            RotationCommand::Seal(sealing) => self.strengthen_sealing(*sealing),
        }
    }

    /// Accepts `label` on incoming traffic, in addition to the current labels.
    fn accept_label(&self, label: &String) -> Result<(), String> {
        let mut current = lock(&self.current);
        if current.labels.own == *label || current.labels.accepted.contains(label) {
            return Ok(());
        }

        let mut updated = current.clone();
        updated.labels.accepted.push(label.clone());
        self.commit(&mut current, updated)
    }

    /// Uses `label` for outgoing traffic. The former label remains accepted.
    fn use_label(&self, label: &String) -> Result<(), String> {
        let mut current = lock(&self.current);
        if current.labels.own == *label {
            return Ok(());
        }
        if !current.labels.accepted.contains(label) {
            return Err("the label is not accepted yet".into());
        }

        let mut updated = current.clone();
        let former_label = std::mem::replace(&mut updated.labels.own, label.clone());
        updated.labels.accepted.retain(|accepted| accepted != label);
        updated.labels.accepted.push(former_label);
        self.commit(&mut current, updated)
    }

    /// Stops accepting all labels except `label`, which must be in use.
    fn accept_only_label(&self, label: &str) -> Result<(), String> {
        let mut current = lock(&self.current);
        if current.labels.own != label {
            return Err("a different label is in use".into());
        }

        let mut updated = current.clone();
        updated.labels.accepted.clear();
        self.commit(&mut current, updated)
    }

    /// Raises the encryption mode to at least `sealing`. A rotation command never weakens encryption.
    fn strengthen_sealing(&self, sealing: EncryptionMode) -> Result<(), String> {
        let mut current = lock(&self.current);
        let mut updated = current.clone();
        updated.sealing = current.sealing.max(sealing);
        self.commit(&mut current, updated)
    }

    /// Replaces the locked value `current` with `updated`, unless its labels are invalid.
    fn commit(&self, current: &mut LabelsAndMode, updated: LabelsAndMode) -> Result<(), String> {
        self.check_labels(&updated.labels).map_err(|error| error.to_string())?;
        *current = updated;
        self.publish_change(current);
        Ok(())
    }

    /// Changes the labels.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the labels are invalid or too long.
    pub(crate) fn set_labels(&self, labels: Labels) -> Result<(), ConfigError> {
        self.check_labels(&labels)?;
        let mut current = lock(&self.current);
        current.labels = labels;
        self.publish_change(&current);
        Ok(())
    }

    pub(crate) fn set_sealing(&self, sealing: EncryptionMode) {
        let mut current = lock(&self.current);
        current.sealing = sealing;
        self.publish_change(&current);
    }

    fn check_labels(&self, labels: &Labels) -> Result<(), ConfigError> {
        labels.check()?;
        let longest = labels.longest();
        if longest > self.max_label {
            let limit = format!(
                "at most {} bytes at run time, because packets reserve no more space",
                self.max_label
            );
            return Err(ConfigError::new("label", format!("{longest} bytes long"), limit));
        }
        Ok(())
    }

    /// Publishes a change of the labels or the encryption mode. If encryption is now required, this revokes the
    /// unencrypted connections. The caller holds the lock on `current`.
    fn publish_change(&self, current: &LabelsAndMode) {
        self.changes.fetch_add(1, Release);
        let accepts_unencrypted = current.sealing != EncryptionMode::Required;
        lock(&self.unencrypted).retain(|_| accepts_unencrypted);
        self.relabelled.notify_one();
    }
}
