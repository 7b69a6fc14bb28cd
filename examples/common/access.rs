//! Options for the encryption key, the labels and the files that persist across restarts.

use std::ffi::OsString;

use actix_memberlist::Key;
use actix_memberlist::prelude::*;

/// The access and persistence options. All nodes of a cluster must have the same key and label.
#[derive(Default)]
pub struct Access {
    /// `--key`
    pub key: Option<Key>,
    /// `--label`
    pub label: String,
    /// The labels that the node accepts besides its own.
    pub accepted: Vec<String>,
    /// `--rejoin-file`
    pub rejoin_file: Option<String>,
    /// `--keyring-file`
    pub keyring_file: Option<String>,
}

impl Access {
    /// Parses and sets the key, in any format that the library accepts.
    pub fn set_key(&mut self, key: OsString) -> Result<(), lexopt::Error> {
        self.key = Some(super::value("key", key, str::parse)?);
        Ok(())
    }

    /// Applies the key and the labels to a builder.
    pub fn apply_credentials(&self, builder: ClusterBuilder) -> ClusterBuilder {
        let builder = builder.label(self.label.as_str()).accept_labels(self.accepted.clone());
        match &self.key {
            Some(key) => builder.key(key.clone()),
            None => builder,
        }
    }

    /// Applies the rejoin file and the keyring file to a builder. `suffix` is appended to each path, so that
    /// nodes in one process use separate files.
    pub fn apply_files(&self, mut builder: ClusterBuilder, suffix: &str) -> ClusterBuilder {
        if let Some(path) = &self.rejoin_file {
            builder = builder.rejoin_file(format!("{path}{suffix}"));
        }
        if let Some(path) = &self.keyring_file {
            builder = builder.keyring_file(format!("{path}{suffix}"));
        }
        builder
    }
}
