//! A TCP stream that follows the thread that polls it.
//!
//! tokio registers a socket with the runtime that created it. If another thread polled the socket, each
//! incoming packet would first wake the original thread, which would then wake the polling thread.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::thread::ThreadId;

use actix_rt::Arbiter;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::runtime::thread;
use crate::supervisor::catch;

thread_local! {
    /// Whether this thread's runtime was built without I/O, which tokio reveals only by a panic.
    static LACKS_IO: Cell<bool> = const { Cell::new(false) };
}

pub(super) struct MovableStream {
    /// `None` if the socket was lost while it changed threads.
    stream: Option<TcpStream>,
    /// The thread that polled the stream last.
    thread: ThreadId,
    /// The thread that created the stream.
    home: ThreadId,
    /// Whether the socket is registered with a thread other than `home`.
    is_away: bool,
}

impl MovableStream {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream: Some(stream), thread: thread::id(), home: thread::id(), is_away: false }
    }

    /// Returns the stream, after registering it with the current arbiter if the thread has changed.
    #[inline]
    fn here(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let thread = thread::id();
        if std::mem::replace(&mut self.thread, thread) != thread && cfg!(unix) {
            self.move_to(thread)?;
        }
        Ok(Pin::new(self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?))
    }

    #[cold]
    fn move_to(&mut self, thread: ThreadId) -> io::Result<()> {
        if thread == self.home {
            // This needs no new file descriptor, because the process may have run out of them.
            if let Some(stream) = self.stream.take_if(|_| std::mem::take(&mut self.is_away)) {
                self.stream = Some(TcpStream::from_std(stream.into_std()?)?);
            }
        } else if let Some(copy) = self.stream.as_ref().and_then(register_copy) {
            (self.stream, self.is_away) = (Some(copy), true);
        }
        Ok(())
    }
}

/// Registers a duplicate of the socket with the current arbiter. If that fails, the original socket is intact,
/// and its thread keeps forwarding the wake-ups.
fn register_copy(stream: &TcpStream) -> Option<TcpStream> {
    if LACKS_IO.get() || Arbiter::try_current().is_none() {
        return None;
    }
    let copy = SockRef::from(stream).try_clone().ok()?;
    let registered = catch(|| TcpStream::from_std(copy.into()));
    LACKS_IO.set(registered.is_err());
    registered.ok()?.ok()
}

impl AsyncRead for MovableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.here()?.poll_read(cx, buf)
    }
}

impl AsyncWrite for MovableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.here()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match bufs {
            // `send` skips the kernel's file layer, which `writev` passes through.
            [buf] => self.here()?.poll_write(cx, buf),
            _ => self.here()?.poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_shutdown(cx)
    }
}
