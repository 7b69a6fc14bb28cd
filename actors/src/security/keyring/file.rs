//! The file that keeps a node's keys over a restart.
//!
//! It is newer than the configuration: the keys in it may have replaced a stolen one. So a node that cannot read it
//! does not start. A second file beside it lists the ids of the keys that were replaced: they are not taken from the
//! configuration again, as [other keys](crate::transport::other_keys) are.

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

/// The longest time that a start waits for its keys.
const READING: Duration = Duration::from_secs(10);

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

    /// The file with the ids of the keys that were replaced.
    fn of_replaced(&self) -> Self {
        match self {
            Self::Disk(file) => Self::Disk(file.with_suffix(".replaced")),
            #[cfg(feature = "testing")]
            Self::Memory(store) => Self::Memory(store.second()),
        }
    }

    /// True if it may block its thread.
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

    /// True if other users of this host may read it.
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
        self.of_replaced().write(&ids.iter().map(|id| format!("{id}\n")).collect::<String>())
    }

    fn load_replaced(&self) -> io::Result<Vec<KeyId>> {
        let text = self.of_replaced().load()?.unwrap_or_default();
        let id = |line: &str| {
            u32::from_str_radix(line.trim(), 16).ok().map(|id| KeyId::from_bytes(id.to_be_bytes()))
        };
        Ok(String::from_utf8_lossy(&text).lines().filter_map(id).collect())
    }
}

/// Loads the keys of a node that starts from their file, or writes the configured ones to a new file.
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
    match tokio::time::timeout(READING, reading).await {
        Ok(Ok(read)) => read.map_err(bad),
        Ok(Err(trouble)) => Err(bad(format!("cannot be read: {trouble}"))),
        Err(_) => Err(bad(format!("cannot be read: no answer within {READING:?}"))),
    }
}

fn read(mut file: KeyringFile, configured: Option<Keyring>, node: &str) -> Result<Keyring, String> {
    let place = file.place();
    let found = file.load().map_err(|error| format!("cannot be read: {error}"))?;
    let Some(text) = found else {
        let ring = configured
            .ok_or("is not there yet: give the first start the cluster's key as well, with .key(..)")?;
        let key = ring.keys().primary().id();
        ring.store_in(file, None)?;
        tracing::info!(%node, file = %place, %key, "a new keyring file begins with the key of the configuration");
        return Ok(ring);
    };
    let keys = Keys::decode(&text).map_err(|error| {
        format!(
            "is invalid: {error}. Repair the file, or replace its contents with the cluster's current key; without the \
             file, the node would start with its configured key, which may be outdated"
        )
    })?;
    if file.is_open() {
        tracing::warn!(%node, file = %place, "others on this host may read the keyring file: chmod 600");
    }
    let in_use = keys.primary().id();
    let ring = configured.unwrap_or_else(|| Keyring::new(keys.primary().clone()));
    let key = ring.keys().primary().clone();
    let configured = key.id();
    // Any of them may have been replaced if that is not known.
    let replaced = file
        .load_replaced()
        .unwrap_or_else(|_| keys.list().iter().map(Key::id).chain([configured]).collect());
    if configured != in_use {
        let advice = match replaced.contains(&configured) {
            true => "which it has replaced: change it there, too",
            false => "which is tried if the others refuse this one",
        };
        tracing::warn!(
            %node, file = %place, %in_use, %configured,
            "the key in use is that of the keyring file, not that of the configuration, {advice}"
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
