//! The keyring file, which persists a node's keys across restarts.
//!
//! The keys in the file may have replaced a compromised key, so the file takes precedence over the
//! configuration. For the same reason, a node refuses to start if it cannot read the file.
//!
//! A second file lists the ids of replaced keys. If the configured key is listed there, the node never tries
//! it as a [fallback key](crate::membership::transport::other_keys).

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use memberlist_protocol::keyring::{Key, KeyId, Keys};
use zeroize::Zeroizing;

use super::Keyring;
use crate::public_types::StartError;
use crate::runtime::logs;
use crate::runtime::store::{FileStore, Store};
use crate::runtime::user_thread::on_own_thread;

/// How long startup waits for the keyring file to be read.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) enum KeyringFile {
    Disk(FileStore),
    #[cfg(feature = "testing")]
    Memory(crate::runtime::store::MemoryStore),
}

impl KeyringFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self::Disk(FileStore::new(path))
    }

    /// Returns the file that lists the ids of replaced keys.
    fn replaced_keys_file(&self) -> Self {
        match self {
            Self::Disk(file) => Self::Disk(file.with_suffix(".replaced")),
            #[cfg(feature = "testing")]
            Self::Memory(store) => Self::Memory(store.companion()),
        }
    }

    /// Returns true if accessing the file may block.
    pub(super) fn may_block(&self) -> bool {
        matches!(self, Self::Disk(_))
    }

    /// Returns the file's location, for log lines and errors.
    pub(super) fn location(&self) -> String {
        match self {
            Self::Disk(file) => logs::text(file.place()).to_string(),
            #[cfg(feature = "testing")]
            Self::Memory(_) => "memory".into(),
        }
    }

    /// Returns true if other users on this host can read the file.
    fn is_readable_by_others(&self) -> bool {
        match self {
            Self::Disk(file) => file.is_accessible_to_others(),
            #[cfg(feature = "testing")]
            Self::Memory(_) => false,
        }
    }

    /// Returns the file's contents, or `None` if the file does not exist.
    fn load(&mut self) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
        let contents = match self {
            Self::Disk(file) => file.load()?,
            #[cfg(feature = "testing")]
            Self::Memory(store) => store.load_now()?,
        };
        Ok(contents.map(Zeroizing::new))
    }

    fn write(&mut self, text: &str) -> io::Result<()> {
        match self {
            Self::Disk(file) => file.save(text.as_bytes()),
            #[cfg(feature = "testing")]
            Self::Memory(store) => store.save_now(text.as_bytes()),
        }
    }

    pub(super) fn save(&mut self, keys: &Keys) -> io::Result<()> {
        self.write(&keys.encode())
    }

    pub(super) fn save_replaced(&self, ids: &[KeyId]) -> io::Result<()> {
        let text: String = ids.iter().map(|id| format!("{id}\n")).collect();
        self.replaced_keys_file().write(&text)
    }

    fn load_replaced(&self) -> io::Result<Vec<KeyId>> {
        let contents = self.replaced_keys_file().load()?.unwrap_or_default();
        let text = String::from_utf8_lossy(&contents);
        Ok(text.lines().filter_map(parse_key_id).collect())
    }
}

/// Parses a key id from its hexadecimal form.
fn parse_key_id(line: &str) -> Option<KeyId> {
    let number = u32::from_str_radix(line.trim(), 16).ok()?;
    Some(KeyId::from_bytes(number.to_be_bytes()))
}

/// The reason why a keyring file cannot be used.
#[derive(Debug)]
pub(super) enum Unusable {
    Read(io::Error),
    Write(io::Error),
    /// A phrase that completes a sentence about the file.
    Because(String),
}

impl Unusable {
    fn into_start_error(self, file: String) -> StartError {
        let (why, source) = match self {
            Self::Read(error) => (format!("cannot be read: {error}"), Some(error)),
            Self::Write(error) => (format!("cannot be written: {error}"), Some(error)),
            Self::Because(why) => (why, None),
        };
        StartError::KeyringFile { file, why, source }
    }
}

/// Loads the keys from the keyring file at startup. If the file does not exist, creates it from the
/// configured keys.
pub(crate) async fn open(
    file: KeyringFile,
    configured: Option<Keyring>,
    node_name: &str,
) -> Result<Keyring, StartError> {
    let location = file.location();
    let node = logs::name(node_name).to_string();
    let result = if file.may_block() {
        load_off_thread(file, configured, node).await
    } else {
        load_or_create(file, configured, &node)
    };
    result.map_err(|unusable| unusable.into_start_error(location))
}

async fn load_off_thread(
    file: KeyringFile,
    configured: Option<Keyring>,
    node: String,
) -> Result<Keyring, Unusable> {
    let loading = on_own_thread("keyring file", move || load_or_create(file, configured, &node));
    match tokio::time::timeout(READ_TIMEOUT, loading).await {
        Ok(Ok(result)) => result,
        Ok(Err(thread_error)) => Err(Unusable::Read(io::Error::other(thread_error))),
        Err(_) => {
            let message = format!("timed out after {READ_TIMEOUT:?}");
            Err(Unusable::Read(io::Error::new(io::ErrorKind::TimedOut, message)))
        }
    }
}

/// Returns the keyring that `file` backs.
fn load_or_create(
    mut file: KeyringFile,
    configured: Option<Keyring>,
    node: &str,
) -> Result<Keyring, Unusable> {
    let contents = file.load().map_err(Unusable::Read)?;
    let Some(contents) = contents else { return create(file, configured, node) };
    let stored_keys = Keys::decode(&contents).map_err(|error| {
        Unusable::Because(format!(
            "is invalid: {error}. Repair the file, or replace its contents with the cluster's current key; without the \
             file, the node would start with its configured key, which may be outdated"
        ))
    })?;

    if file.is_readable_by_others() {
        tracing::warn!(%node, file = %file.location(), "keyring file is readable by other users; run chmod 600");
    }
    restore(file, stored_keys, configured, node)
}

/// Creates the file from the configured keys.
fn create(file: KeyringFile, configured: Option<Keyring>, node: &str) -> Result<Keyring, Unusable> {
    let Some(keyring) = configured else {
        let why = "does not exist yet; for the first start, also provide the cluster's key with .key(..)";
        return Err(Unusable::Because(why.to_owned()));
    };
    let key_id = keyring.keys().primary().id();
    let location = file.location();
    keyring.store_in(file, None)?;
    tracing::info!(%node, file = %location, key = %key_id, "created the keyring file from the configured key");
    Ok(keyring)
}

/// Replaces the configured keys with the `stored_keys` from the file.
fn restore(
    file: KeyringFile,
    stored_keys: Keys,
    configured: Option<Keyring>,
    node: &str,
) -> Result<Keyring, Unusable> {
    // The application may hold a clone of the configured keyring, so that keyring is reused, and receives the stored
    // keys at the end. Without one, the stored primary key counts as the configured key.
    let keyring = configured.unwrap_or_else(|| Keyring::new(stored_keys.primary().clone()));
    let configured_key = keyring.keys().primary().clone();
    let configured_id = configured_key.id();

    // If the list is unreadable, assume that every key has been replaced, so that a compromised key is never a
    // fallback.
    let replaced_ids = match file.load_replaced() {
        Ok(ids) => ids,
        Err(_) => stored_keys.list().iter().map(Key::id).chain([configured_id]).collect(),
    };

    let primary_id = stored_keys.primary().id();
    if configured_id != primary_id {
        let advice = if replaced_ids.contains(&configured_id) {
            "which has been replaced; update the configuration"
        } else {
            "which remains as a fallback"
        };
        tracing::warn!(
            name: logs::LogCause::KeyInUse.event_name(),
            %node, file = %file.location(), in_use = %primary_id, configured = %configured_id,
            "using the key from the keyring file instead of the configured key, {advice}"
        );
    }

    keyring.set_history(configured_key, replaced_ids);
    keyring.store_in(file, Some(stored_keys))?;
    Ok(keyring)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn replaced_file_of_release_0_1_2_keeps_a_replaced_key_out() {
        let path = std::env::temp_dir().join(format!("memberlist-released-keyring-{}", std::process::id()));
        let replaced = path.with_extension("replaced");
        fs::write(&path, r#"["AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI="]"#).unwrap();
        let configured = Key::from_bytes(&[1; 32]).unwrap();
        let fallback_keys = || {
            let ring = Keyring::new(configured.clone());
            load_or_create(KeyringFile::new(path.clone()), Some(ring), "a").unwrap().fallback_keys()
        };
        assert_eq!(fallback_keys(), std::slice::from_ref(&configured));
        // The id of the configured key.
        fs::write(&replaced, "88def481\n").unwrap();
        assert_eq!(fallback_keys(), []);
        fs::remove_file(&path).unwrap();
        fs::remove_file(&replaced).unwrap();
    }
}
