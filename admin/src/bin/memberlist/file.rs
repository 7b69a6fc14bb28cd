//! The settings file of an agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use actix_memberlist::tls::{TlsError, TlsUse};
use actix_memberlist::{BindAddr, Config, Seed, Tls};
use serde::Deserialize;

/// The contents of the file. The template that `memberlist init` prints describes each setting.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct File {
    pub(crate) name: Option<String>,
    pub(crate) bind: Option<BindAddr>,
    pub(crate) advertise: Option<BindAddr>,
    pub(crate) join: Vec<Seed>,
    pub(crate) label: Option<String>,
    pub(crate) accept_labels: Vec<String>,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) keyring_file: Option<PathBuf>,
    pub(crate) rejoin_file: Option<PathBuf>,
    pub(crate) tags: BTreeMap<String, String>,
    pub(crate) plaintext: bool,
    pub(crate) tcp_only: bool,
    pub(crate) leave_on_terminate: Option<bool>,
    pub(crate) log: Option<String>,
    pub(crate) socket: Option<PathBuf>,
    pub(crate) http: Option<Http>,
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) cluster: Config,
}

/// The `[http]` table of the settings file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Http {
    pub(crate) bind: SocketAddr,
    pub(crate) token_file: Option<PathBuf>,
}

/// The `[tls]` table of the settings file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TlsFiles {
    /// The host name that must appear in every node's certificate.
    pub(crate) name: String,
    pub(crate) certificates: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) authorities: PathBuf,
    #[serde(default, rename = "use")]
    migration_step: Step,
}

/// The steps for migrating a running cluster to TLS. See [`TlsUse`].
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Step {
    /// Stands for [`TlsUse::Allowed`].
    Heard,
    /// Stands for [`TlsUse::Preferred`].
    Spoken,
    #[default]
    Required,
}

impl TlsFiles {
    pub(crate) fn read(&self) -> Result<Tls, TlsError> {
        let tls = Tls::from_pem_files(&self.name, &self.certificates, &self.key, &self.authorities)?;
        tls.set_use(match self.migration_step {
            Step::Heard => TlsUse::Allowed,
            Step::Spoken => TlsUse::Preferred,
            Step::Required => TlsUse::Required,
        });
        Ok(tls)
    }

    /// Returns the name of the setting that caused the error.
    pub(crate) fn setting_for(&self, error: &TlsError) -> &'static str {
        match error {
            TlsError::Name(_) => "tls.name",
            TlsError::Key(_) => "tls.key",
            TlsError::NoAuthority | TlsError::Authority(_) => "tls.authorities",
            TlsError::Read(path, _) | TlsError::Pem(path, _) | TlsError::Unusable(path, _) => {
                self.setting_for_path(path)
            }
            _ => "tls.certificates",
        }
    }

    fn setting_for_path(&self, path: &Path) -> &'static str {
        if path == self.key {
            "tls.key"
        } else if path == self.authorities {
            "tls.authorities"
        } else {
            "tls.certificates"
        }
    }
}
