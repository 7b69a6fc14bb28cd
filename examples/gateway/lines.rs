//! A socket that carries lines of text, with limits on their length and on the time that each may take.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// The maximum length of a received line with its line break, in bytes.
const MAX_LINE: usize = 1024;

const LINE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Lines<S> {
    socket: BufReader<S>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Lines<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self { socket: BufReader::with_capacity(MAX_LINE, socket) }
    }

    /// Reads the next line, and removes the white space around it.
    pub(crate) async fn read(&mut self) -> io::Result<String> {
        let mut line = String::new();
        let mut limited = (&mut self.socket).take(MAX_LINE as u64);
        timeout(LINE_TIMEOUT, limited.read_line(&mut line)).await??;

        if line.ends_with('\n') {
            Ok(line.trim().to_owned())
        } else if line.len() == MAX_LINE {
            Err(io::Error::other(format!("the line is longer than {MAX_LINE} bytes")))
        } else {
            Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the socket closed before a line break"))
        }
    }

    pub(crate) async fn write(&mut self, line: &str) -> io::Result<()> {
        timeout(LINE_TIMEOUT, self.socket.write_all(format!("{line}\n").as_bytes())).await?
    }

    /// Writes a line, and reads the answer.
    pub(crate) async fn ask(&mut self, line: &str) -> io::Result<String> {
        self.write(line).await?;
        self.read().await
    }

    /// Waits until data arrives or the socket closes, and returns whether it is open. This method is cancel safe.
    pub(crate) async fn readable(&mut self) -> io::Result<bool> {
        let buffered = self.socket.fill_buf().await?;
        Ok(!buffered.is_empty())
    }
}
