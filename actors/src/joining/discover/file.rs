//! A seed source that reads a file.

use std::io;
use std::path::PathBuf;

use tokio::io::AsyncReadExt;

use super::lines::Lines;
use super::{Discover, Seeds};

/// Maximum size of a seed file, in bytes. Enough for a thousand seeds with comments.
const MAX_BYTES: u64 = 1 << 20;

/// A seed source that reads a file.
///
/// The file lists one or more seeds per line, and `#` starts a comment. The file size is limited to 1 MiB.
/// The node rereads the file each time it searches for seeds. An invalid seed is skipped and logged. It is
/// not logged again unless its line changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FromFile {
    path: PathBuf,
    lines: Lines,
}

impl FromFile {
    /// Creates a source that reads the file at `path`. The file does not need to exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), lines: Lines::default() }
    }
}

impl Discover for FromFile {
    fn seeds(&mut self) -> Seeds<'_> {
        Box::pin(async move {
            let path = self.path.display();
            let error = |error: io::Error| io::Error::new(error.kind(), format!("{path}: {error}"));
            // Opening a named pipe would block the thread until a writer connects.
            if !tokio::fs::metadata(&self.path).await.map_err(error)?.is_file() {
                return Err(error(io::Error::other("not a regular file")));
            }
            let mut file = tokio::fs::File::open(&self.path).await.map_err(error)?.take(MAX_BYTES + 1);
            let mut text = Vec::new();
            file.read_to_end(&mut text).await.map_err(error)?;
            if text.len() as u64 > MAX_BYTES {
                return Err(error(io::Error::other(format!("file too large (max {MAX_BYTES} bytes)"))));
            }
            self.lines.read(&path, text).map_err(error)
        })
    }

    fn called(&self) -> String {
        format!("the file {}", self.path.display())
    }
}
