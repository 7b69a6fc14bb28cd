//! A TCP stream that follows the thread that polls it.
//!
//! tokio registers a socket with the runtime that created it. If another thread polled the socket, each
//! incoming packet would first wake the original thread, which would then wake the polling thread. On Unix, the
//! stream therefore registers its socket again whenever a different thread polls it.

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

/// A TCP stream whose socket is registered with the runtime of the thread that polls it.
pub(super) struct MovableStream {
    /// `None` if the socket was lost while it changed threads.
    stream: Option<TcpStream>,
    /// The thread that polled the stream last.
    last_thread: ThreadId,
    /// The thread that created the stream.
    home_thread: ThreadId,
    /// Whether the socket is registered with a thread other than `home_thread`.
    is_away: bool,
}

impl MovableStream {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream: Some(stream), last_thread: thread::id(), home_thread: thread::id(), is_away: false }
    }

    /// Returns the stream, after registering it with the current arbiter if the thread has changed.
    #[inline]
    fn on_this_thread(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let this_thread = thread::id();
        let has_thread_changed = self.last_thread != this_thread;
        self.last_thread = this_thread;
        if has_thread_changed && cfg!(unix) {
            self.move_to(this_thread)?;
        }

        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        Ok(Pin::new(stream))
    }

    /// Registers the socket with `this_thread`. Any thread other than `home_thread` gets a duplicate of the socket,
    /// because the registration can fail there, and would then consume the socket.
    #[cold]
    fn move_to(&mut self, this_thread: ThreadId) -> io::Result<()> {
        if this_thread == self.home_thread {
            return self.move_home();
        }

        if let Some(stream) = &self.stream
            && let Some(duplicate) = register_duplicate(stream)
        {
            self.stream = Some(duplicate);
            self.is_away = true;
        }
        Ok(())
    }

    /// Registers the socket with the home thread again. This does not duplicate the socket, because the process may
    /// have run out of file descriptors.
    fn move_home(&mut self) -> io::Result<()> {
        if !self.is_away {
            return Ok(());
        }
        let Some(stream) = self.stream.take() else { return Ok(()) };

        self.is_away = false;
        let unregistered = stream.into_std()?;
        self.stream = Some(TcpStream::from_std(unregistered)?);
        Ok(())
    }
}

/// Registers a duplicate of the socket with the current arbiter. If that fails, the original socket is intact,
/// and its thread keeps forwarding the wake-ups.
fn register_duplicate(stream: &TcpStream) -> Option<TcpStream> {
    if LACKS_IO.get() || Arbiter::try_current().is_none() {
        return None;
    }

    let duplicate = SockRef::from(stream).try_clone().ok()?;
    let Ok(registration) = catch(|| TcpStream::from_std(duplicate.into())) else {
        LACKS_IO.set(true);
        return None;
    };
    registration.ok()
}

impl AsyncRead for MovableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.on_this_thread()?.poll_read(cx, buf)
    }
}

impl AsyncWrite for MovableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.on_this_thread()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match bufs {
            // `send` skips the kernel's file layer, which `writev` passes through.
            [buf] => self.on_this_thread()?.poll_write(cx, buf),
            _ => self.on_this_thread()?.poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.on_this_thread()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.on_this_thread()?.poll_shutdown(cx)
    }
}
