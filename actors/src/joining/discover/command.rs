//! A seed source that runs an external command.

use std::ffi::OsString;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::timeout;

use super::lines::Lines;
use super::{Discover, Seeds};

/// Maximum size of the seed command's output, in bytes. This is enough for a thousand host names of maximum
/// length.
const MAX_BYTES: usize = 512 << 10;

/// Maximum number of bytes of the command's standard error output that are quoted in an error message.
const MAX_STDERR_BYTES: usize = 300;

/// A seed source that runs a command and reads seeds from its standard output.
///
/// The output has the same format as a [seed file](super::FromFile): one or more seeds per line, and comments
/// after `#`. It is limited to 512 KiB. Invalid seeds are logged and skipped.
///
/// The command is started for each search, with empty standard input, and must exit successfully. It is
/// killed when it times out or the node shuts down. Its child processes are not killed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FromCommand {
    program: OsString,
    args: Vec<OsString>,
    within: Duration,
    lines: Lines,
}

impl FromCommand {
    /// Creates a source that runs `program`. The program is looked up in `PATH` and run without a shell.
    pub fn new(program: impl Into<OsString>) -> Self {
        Self {
            program: program.into(),
            args: Vec::new(),
            within: Duration::from_secs(10),
            lines: Lines::default(),
        }
    }

    /// Adds a command-line argument to pass to the program.
    pub fn arg(mut self, arg: impl Into<OsString>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Sets the timeout of the command. The default is 10 s. The command is also subject to
    /// [`Config::join_timeout`](crate::Config::join_timeout), which applies to every seed source.
    #[doc(alias = "timeout")]
    pub fn within(mut self, limit: Duration) -> Self {
        self.within = limit;
        self
    }

    async fn run(&mut self) -> io::Result<Vec<String>> {
        let mut child = Command::new(&self.program)
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let work = async {
            let (text, stderr_text, status) =
                tokio::try_join!(read_limited(stdout, MAX_BYTES), read_prefix(stderr), child.wait())?;
            if status.success() {
                return Ok(text);
            }
            let stderr_text: String =
                String::from_utf8_lossy(&stderr_text).trim().chars().take(MAX_STDERR_BYTES).collect();
            Err(io::Error::other(format!("command failed with {status}: {stderr_text}")))
        };
        let done = timeout(self.within, work).await;
        if !matches!(done, Ok(Ok(_))) {
            // This fails harmlessly if the process has already exited.
            let _ = child.kill().await;
        }
        let timed_out =
            || io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {:?}", self.within));
        let text = done.map_err(|_| timed_out())??;
        self.lines.read(self.program.to_string_lossy(), text)
    }
}

/// Reads an output stream of the command to its end. Fails if the output is longer than `max` bytes.
async fn read_limited(from: Option<impl AsyncRead + Unpin>, max: usize) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if let Some(from) = from {
        from.take(max as u64 + 1).read_to_end(&mut text).await?;
    }
    if text.len() > max {
        Err(io::Error::other(format!("output too large (max {max} bytes)")))
    } else {
        Ok(text)
    }
}

/// Returns the first bytes of an output stream of the command. The rest of the output is read and discarded,
/// so that the command does not block.
async fn read_prefix(from: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if let Some(mut from) = from {
        (&mut from).take(MAX_STDERR_BYTES as u64).read_to_end(&mut text).await?;
        tokio::io::copy(&mut from, &mut tokio::io::sink()).await?;
    }
    Ok(text)
}

impl Discover for FromCommand {
    fn seeds(&mut self) -> Seeds<'_> {
        Box::pin(async move {
            let read = self.run().await;
            let program = self.program.to_string_lossy();
            read.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))
        })
    }

    /// Returns the program name. The arguments are omitted because they may contain a secret.
    fn called(&self) -> String {
        format!("the command {}", self.program.to_string_lossy())
    }
}
