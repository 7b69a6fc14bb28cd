//! Options for the key and the labels, and for what a node keeps over a restart.

use std::ffi::OsString;

use actix_memberlist::{ClusterBuilder, Key};

/// The values of these options. All nodes of a cluster have the same key and label.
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
    /// Sets the key, in any form that the library reads.
    pub fn set_key(&mut self, key: OsString) -> Result<(), lexopt::Error> {
        self.key = Some(super::value("key", key, str::parse)?);
        Ok(())
    }

    /// Sets the key and the labels of a node.
    pub fn grant(&self, builder: ClusterBuilder) -> ClusterBuilder {
        let builder = builder.label(self.label.as_str()).accept_labels(self.accepted.clone());
        match &self.key {
            Some(key) => builder.key(key.clone()),
            None => builder,
        }
    }

    /// Sets the files that a node keeps over a restart. Nodes of one program have a file each:
    /// `part` is added to the name.
    pub fn remember(&self, builder: ClusterBuilder, part: &str) -> ClusterBuilder {
        let builder = match &self.rejoin_file {
            Some(path) => builder.rejoin_file(format!("{path}{part}")),
            None => builder,
        };
        match &self.keyring_file {
            Some(path) => builder.keyring_file(format!("{path}{part}")),
            None => builder,
        }
    }
}
