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
            Self::Memory(store) => Self::Memory(store.second()),
        }
    }

    /// Returns true if accessing the file may block.
    pub(super) fn blocks(&self) -> bool {
        matches!(self, Self::Disk(_))
    }

    pub(super) fn place(&self) -> String {
        match self {
            Self::Disk(file) => logs::text(file.place()).to_string(),
            #[cfg(feature = "testing")]
            Self::Memory(_) => "memory".into(),
        }
    }

    /// Returns true if other users on this host can read the file.
    fn is_open(&self) -> bool {
        match self {
            Self::Disk(file) => file.is_open(),
            #[cfg(feature = "testing")]
            Self::Memory(_) => false,
        }
    }

    fn load(&mut self) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
        let record = match self {
            Self::Disk(file) => file.load(),
            #[cfg(feature = "testing")]
            Self::Memory(store) => store.load_now(),
        };
        Ok(record?.map(Zeroizing::new))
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
        self.replaced_keys_file().write(&ids.iter().map(|id| format!("{id}\n")).collect::<String>())
    }

    fn load_replaced(&self) -> io::Result<Vec<KeyId>> {
        let text = self.replaced_keys_file().load()?.unwrap_or_default();
        let id = |line: &str| {
            u32::from_str_radix(line.trim(), 16).ok().map(|id| KeyId::from_bytes(id.to_be_bytes()))
        };
        Ok(String::from_utf8_lossy(&text).lines().filter_map(id).collect())
    }
}

/// Loads the keys from the keyring file at startup. If the file does not exist, creates it from the
/// configured keys.
pub(crate) async fn open(
    file: KeyringFile,
    configured: Option<Keyring>,
    node: &str,
) -> Result<Keyring, StartError> {
    let (place, node) = (file.place(), logs::name(node).to_string());
    let bad = |why: String| StartError::KeyringFile { file: place.clone(), why };
    if !file.blocks() {
        return read(file, configured, &node).map_err(bad);
    }
    let reading = on_own_thread("keyring file", move || read(file, configured, &node));
    match tokio::time::timeout(READ_TIMEOUT, reading).await {
        Ok(Ok(read)) => read.map_err(bad),
        Ok(Err(trouble)) => Err(bad(format!("cannot be read: {trouble}"))),
        Err(_) => Err(bad(format!("cannot be read: timed out after {READ_TIMEOUT:?}"))),
    }
}

fn read(mut file: KeyringFile, configured: Option<Keyring>, node: &str) -> Result<Keyring, String> {
    let place = file.place();
    let found = file.load().map_err(|error| format!("cannot be read: {error}"))?;
    let Some(text) = found else {
        let ring = configured
            .ok_or("does not exist yet; for the first start, also provide the cluster's key with .key(..)")?;
        let key = ring.keys().primary().id();
        ring.store_in(file, None)?;
        tracing::info!(%node, file = %place, %key, "created the keyring file from the configured key");
        return Ok(ring);
    };
    let keys = Keys::decode(&text).map_err(|error| {
        format!(
            "is invalid: {error}. Repair the file, or replace its contents with the cluster's current key; without the \
             file, the node would start with its configured key, which may be outdated"
        )
    })?;
    if file.is_open() {
        tracing::warn!(%node, file = %place, "keyring file is readable by other users; run chmod 600");
    }
    let in_use = keys.primary().id();
    let ring = configured.unwrap_or_else(|| Keyring::new(keys.primary().clone()));
    let key = ring.keys().primary().clone();
    let configured = key.id();
    // If the list is unreadable, assume that every key has been replaced.
    let replaced = file
        .load_replaced()
        .unwrap_or_else(|_| keys.list().iter().map(Key::id).chain([configured]).collect());
    if configured != in_use {
        let advice = match replaced.contains(&configured) {
            true => "which has been replaced; update the configuration",
            false => "which remains as a fallback",
        };
        tracing::warn!(
            name: crate::LogCause::KeyInUse.event_name(),
            %node, file = %place, %in_use, %configured,
            "using the key from the keyring file instead of the configured key, {advice}"
        );
    }
    ring.remember(key, replaced);
    ring.store_in(file, Some(keys))?;
    Ok(ring)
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
            read(KeyringFile::new(path.clone()), Some(ring), "a").unwrap().others()
        };
        assert_eq!(fallback_keys(), std::slice::from_ref(&configured));
        // The id of the configured key.
        fs::write(&replaced, "88def481\n").unwrap();
        assert_eq!(fallback_keys(), []);
        fs::remove_file(&path).unwrap();
        fs::remove_file(&replaced).unwrap();
    }
}
