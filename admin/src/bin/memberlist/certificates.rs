//! The TLS certificates of an agent. The agent polls the files for changes, because renewal tools do not
//! notify it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use actix_memberlist::Tls;
use actix_memberlist::tls::TlsError;

use crate::file::TlsFiles;

/// A file's ctime (seconds and nanoseconds) and inode number, which together identify a version of the file.
/// `None` if the file's metadata cannot be read.
type Stamp = Option<(i64, i64, u64)>;

/// The certificates in use and the files that they were read from.
#[derive(Clone)]
pub(crate) struct Certificates {
    pub(crate) tls: Tls,
    files: TlsFiles,
    read: [Stamp; 3],
    seen: [Stamp; 3],
}

impl Certificates {
    pub(crate) fn read(files: TlsFiles) -> Result<Self, TlsError> {
        let seen = stamps(&files);
        Ok(Self { tls: files.read()?, files, read: seen, seen })
    }

    /// Replaces the current certificates and their file paths with those in `new`.
    pub(crate) fn replace(&mut self, new: Self) {
        self.tls.replace(&new.tls);
        self.tls.set_use(new.tls.uses());
        *self = Self { tls: self.tls.clone(), ..new };
    }

    /// Reloads the certificate files if they have changed. The files are not replaced atomically, so they are
    /// reloaded only after two consecutive calls have seen the same version of every file.
    pub(crate) fn renew(&mut self) {
        let now = stamps(&self.files);
        let before = std::mem::replace(&mut self.seen, now);
        if now == self.read || now != before {
            return;
        }
        self.read = now;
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

fn stamps(files: &TlsFiles) -> [Stamp; 3] {
    let stamp = |path: &Path| {
        let file = std::fs::metadata(path).ok()?;
        Some((file.ctime(), file.ctime_nsec(), file.ino()))
    };
    [&files.certificates, &files.key, &files.authorities].map(|path| stamp(path))
}
