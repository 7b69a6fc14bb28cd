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
    stream: TcpStream,
    /// The thread that polled the stream last.
    thread: ThreadId,
    /// The thread that created the stream.
    home: ThreadId,
    /// Whether the socket is registered with a thread other than `home`.
    is_away: bool,
}

impl MovableStream {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream, thread: thread::id(), home: thread::id(), is_away: false }
    }

    /// Returns the stream, after registering it with the current arbiter if the thread has changed.
    #[inline]
    fn here(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let thread = thread::id();
        if std::mem::replace(&mut self.thread, thread) != thread
            && cfg!(unix)
            && Arbiter::try_current().is_some()
        {
            match self.register_copy() {
                Ok(moved) => (self.stream, self.is_away) = (moved, thread != self.home),
                // The stream must not depend on an arbiter that may be blocked.
                Err(error) if self.is_away => return Err(error),
                Err(_) => {}
            }
        }
        Ok(Pin::new(&mut self.stream))
    }

    /// Registers a duplicate of the socket with the current arbiter. If that fails, the original socket is
    /// intact.
    #[cold]
    fn register_copy(&self) -> io::Result<TcpStream> {
        if LACKS_IO.get() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let copy = SockRef::from(&self.stream).try_clone()?;
        let registered = catch(|| TcpStream::from_std(copy.into()));
        LACKS_IO.set(registered.is_err());
        registered.map_err(io::Error::other)?
    }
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
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_shutdown(cx)
    }
}
