//! A seed source that runs an external command.

use std::ffi::OsString;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::lines::Lines;
use super::{Discover, Seeds};

/// Maximum size of the seed command's output, in bytes. This is enough for a thousand host names of maximum
/// length.
const MAX_BYTES: usize = 512 << 10;

/// Maximum number of bytes of the command's standard error output that are quoted in an error message.
const MAX_STDERR_BYTES: usize = 300;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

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
        Self { program: program.into(), args: Vec::new(), within: DEFAULT_TIMEOUT, lines: Lines::default() }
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

        let error = match timeout(self.within, wait_for_output(&mut child)).await {
            Ok(Ok(output)) => return self.lines.parse(self.program.to_string_lossy(), output),
            Ok(Err(error)) => error,
            Err(_elapsed) => {
                io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {:?}", self.within))
            }
        };

        // This fails harmlessly if the process has already exited.
        let _ = child.kill().await;
        Err(error)
    }
}

/// Waits for the command to exit, and returns its standard output. If the command fails, the error quotes the start of
/// its standard error output.
async fn wait_for_output(child: &mut Child) -> io::Result<Vec<u8>> {
    let read_stdout = read_limited(child.stdout.take(), MAX_BYTES);
    let read_stderr = read_prefix(child.stderr.take());
    let (stdout, stderr, status) = tokio::try_join!(read_stdout, read_stderr, child.wait())?;
    if status.success() {
        return Ok(stdout);
    }

    let stderr = String::from_utf8_lossy(&stderr);
    let excerpt: String = stderr.trim().chars().take(MAX_STDERR_BYTES).collect();
    Err(io::Error::other(format!("command failed with {status}: {excerpt}")))
}

/// Reads an output stream of the command to its end. Fails if the output is longer than `max_size` bytes.
async fn read_limited(stream: Option<impl AsyncRead + Unpin>, max_size: usize) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    if let Some(stream) = stream {
        // One byte more than the limit reveals an output that is too large.
        stream.take(max_size as u64 + 1).read_to_end(&mut output).await?;
    }
    if output.len() > max_size {
        return Err(io::Error::other(format!("output too large (max {max_size} bytes)")));
    }
    Ok(output)
}

/// Returns the first bytes of an output stream of the command. The rest of the output is read and discarded,
/// so that the command does not block.
async fn read_prefix(stream: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut prefix = Vec::new();
    if let Some(mut stream) = stream {
        (&mut stream).take(MAX_STDERR_BYTES as u64).read_to_end(&mut prefix).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    }
    Ok(prefix)
}

impl Discover for FromCommand {
    fn seeds(&mut self) -> Seeds<'_> {
        Box::pin(async move {
            let seeds = self.run().await;
            let program = self.program.to_string_lossy();
            seeds.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))
        })
    }

    /// Returns the program name. The arguments are omitted because they may contain a secret.
    fn called(&self) -> String {
        format!("the command {}", self.program.to_string_lossy())
    }
}
