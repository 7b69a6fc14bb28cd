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

    async fn read_seeds(&mut self) -> io::Result<Vec<String>> {
        // Opening a named pipe would block the thread until a writer connects.
        let metadata = tokio::fs::metadata(&self.path).await?;
        if !metadata.is_file() {
            return Err(io::Error::other("not a regular file"));
        }

        // One byte more than the limit reveals a file that is too large.
        let file = tokio::fs::File::open(&self.path).await?;
        let mut contents = Vec::new();
        file.take(MAX_BYTES + 1).read_to_end(&mut contents).await?;
        if contents.len() as u64 > MAX_BYTES {
            return Err(io::Error::other(format!("file too large (max {MAX_BYTES} bytes)")));
        }

        self.lines.parse(self.path.display(), contents)
    }
}

impl Discover for FromFile {
    fn seeds(&mut self) -> Seeds<'_> {
        Box::pin(async move {
            let seeds = self.read_seeds().await;
            let path = self.path.display();
            seeds.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
        })
    }

    fn called(&self) -> String {
        format!("the file {}", self.path.display())
    }
}
