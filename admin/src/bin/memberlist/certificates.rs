//! The TLS certificates of an agent. The agent polls the files for changes, because renewal tools do not
//! notify it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use actix_memberlist::Tls;
use actix_memberlist::tls::TlsError;

use crate::file::TlsFiles;

/// The certificates in use and the files that they were read from.
#[derive(Clone)]
pub(crate) struct Certificates {
    pub(crate) tls: Tls,
    files: TlsFiles,
    /// The versions of the files at the last attempt to load them.
    loaded_versions: FileVersions,
    /// The versions of the files at the last poll.
    polled_versions: FileVersions,
}

impl Certificates {
    pub(crate) fn read(files: TlsFiles) -> Result<Self, TlsError> {
        let versions = file_versions(&files);
        let tls = files.read()?;
        Ok(Self { tls, files, loaded_versions: versions, polled_versions: versions })
    }

    /// Replaces the current certificates and their file paths with those in `new`.
    pub(crate) fn replace(&mut self, new: Self) {
        // The running node shares `self.tls`, so that handle is updated in place and kept.
        self.tls.replace(&new.tls);
        self.tls.set_use(new.tls.uses());
        *self = Self { tls: self.tls.clone(), ..new };
    }

    /// Reloads the certificate files if they have changed. The files are not replaced atomically, so they are
    /// reloaded only after two consecutive calls have seen the same version of every file.
    pub(crate) fn renew(&mut self) {
        let versions = file_versions(&self.files);
        let has_changed = versions != self.loaded_versions;
        let is_stable = versions == self.polled_versions;
        self.polled_versions = versions;
        if !has_changed || !is_stable {
            return;
        }

        self.loaded_versions = versions;
        match self.files.read() {
            Ok(new) => {
                self.tls.replace(&new);
                tracing::info!("certificate files changed; new connections use the new certificates");
            }
            Err(error) => tracing::warn!(
                "cannot load the changed certificate files; keeping the old certificates: {error}"
            ),
        }
    }
}

/// Identifies a version of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
    inode: u64,
}

/// The versions of the certificates, the key and the authorities. `None` if a file's metadata cannot be read.
type FileVersions = [Option<FileVersion>; 3];

fn file_versions(files: &TlsFiles) -> FileVersions {
    [file_version(&files.certificates), file_version(&files.key), file_version(&files.authorities)]
}

fn file_version(path: &Path) -> Option<FileVersion> {
    let metadata = std::fs::metadata(path).ok()?;
    Some(FileVersion {
        ctime_seconds: metadata.ctime(),
        ctime_nanoseconds: metadata.ctime_nsec(),
        inode: metadata.ino(),
    })
}
