//! Read and write buffers for a link's connection. They batch small frames into few system calls and avoid
//! copying large payloads.

use std::collections::VecDeque;
use std::io;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::link::{Frame, LENGTH, read};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::context::streams::StreamError;
use crate::network::channel::Channel;
use crate::public_types::message_bytes::MessageBytes;

/// Maximum number of bytes per read.
const MAX_READ_SIZE: usize = 256 * 1024;

/// Initial size of the read buffer, in bytes. An idle connection shrinks its buffer back to this size.
const INITIAL_READ_SIZE: usize = 4 * 1024;

/// Number of bytes to batch into one write.
const WRITE_BATCH_SIZE: usize = 256 * 1024;

/// Maximum size of a payload that is copied into the write buffer, in bytes.
const MAX_COPIED_PAYLOAD: usize = 4 * 1024;

/// Maximum number of slices per vectored write.
const MAX_WRITE_SLICES: usize = 64;

/// Frames waiting to be written. Small payloads are copied into one buffer, and large payloads are
/// referenced.
#[derive(Default)]
pub(super) struct WriteBuffer {
    small: Vec<u8>,
    /// The large payloads, each with the offset in `small` at which it must be inserted into the output.
    large: VecDeque<(usize, Bytes)>,
    large_bytes: usize,
    /// The write progress, as two byte counts: the bytes already written from `small`, and the bytes already
    /// written from the first large payload.
    at: (usize, usize),
}

impl WriteBuffer {
    /// Appends a frame. `begin` writes the frame's header.
    #[inline]
    pub(super) fn push(&mut self, payload: &MessageBytes, begin: impl FnOnce(&mut Vec<u8>)) {
        begin(&mut self.small);
        if payload.len() <= MAX_COPIED_PAYLOAD {
            self.small.extend_from_slice(payload);
        } else {
            self.large.push_back((self.small.len(), payload.to_bytes()));
            self.large_bytes += payload.len();
        }
    }

    /// Returns the underlying byte buffer, so that the caller can append frames that have no payload.
    pub(super) fn frames(&mut self) -> &mut Vec<u8> {
        &mut self.small
    }

    /// Returns whether the buffer holds enough data for one write.
    pub(super) fn is_full(&self) -> bool {
        self.small.len() + self.large_bytes >= WRITE_BATCH_SIZE || self.large.len() >= MAX_WRITE_SLICES / 2
    }

    pub(super) fn is_empty(&self) -> bool {
        self.at.0 == self.small.len() && self.large.is_empty()
    }

    /// Writes as much as the connection accepts, and returns the number of bytes written.
    pub(super) fn poll_write(
        &mut self,
        channel: &mut Channel,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
        let (mut from, mut count) = (self.at.0, 0);
        for (i, (place, bytes)) in self.large.iter().enumerate() {
            if count + 2 >= MAX_WRITE_SLICES {
                break;
            }
            if from < *place {
                slices[count] = IoSlice::new(&self.small[from..*place]);
                count += 1;
                from = *place;
            }
            slices[count] = IoSlice::new(&bytes[if i == 0 { self.at.1 } else { 0 }..]);
            count += 1;
        }
        if from < self.small.len() && count + 1 < MAX_WRITE_SLICES {
            slices[count] = IoSlice::new(&self.small[from..]);
            count += 1;
        }
        let written = ready!(Pin::new(channel).poll_write_vectored(cx, &slices[..count]))?;
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.advance(written);
        Poll::Ready(Ok(written))
    }

    fn advance(&mut self, mut written: usize) {
        while written > 0 {
            let to = self.large.front().map_or(self.small.len(), |(place, _)| *place);
            let small = written.min(to - self.at.0);
            self.at.0 += small;
            written -= small;
            if written == 0 {
                break;
            }
            let Some((_, bytes)) = self.large.front() else { break };
            let large = written.min(bytes.len() - self.at.1);
            self.at.1 += large;
            written -= large;
            if self.at.1 == bytes.len() {
                self.large_bytes -= bytes.len();
                self.large.pop_front();
                self.at.1 = 0;
            }
        }
        if self.is_empty() {
            self.small.clear();
            self.at = (0, 0);
        }
    }
}

/// A cursor over the complete frames in a [`ReadBuffer`].
pub(super) struct BufferedFrames<'a> {
    bytes: &'a [u8],
    max_len: usize,
    /// The number of frames that may still be consumed.
    count: usize,
}

impl<'a> BufferedFrames<'a> {
    /// Returns the next frame. The cursor stops before a frame that is too long, which the buffer then rejects.
    #[inline]
    pub(super) fn peek(&self) -> Option<&'a [u8]> {
        let (len, rest) = self.bytes.split_first_chunk()?;
        let len = u32::from_le_bytes(*len) as usize;
        rest.get(..len).filter(|_| len <= self.max_len && self.count > 0)
    }

    /// Consumes the frame that [`peek`](Self::peek) returns.
    #[inline]
    pub(super) fn advance(&mut self) {
        if let Some(frame) = self.peek() {
            self.bytes = &self.bytes[LENGTH + frame.len()..];
            self.count -= 1;
        }
    }
}

/// Received bytes that have not been handled yet.
pub(super) struct ReadBuffer {
    buffer: Vec<u8>,
    /// The start offset of the unhandled bytes in `buffer`. They end at offset `to`.
    from: usize,
    to: usize,
    /// Remaining bytes of a frame that is being discarded.
    discard_len: usize,
    /// Whether the last read filled the buffer, in which case the buffer should grow.
    was_filled: bool,
    /// Maximum frame length, in bytes. The `long` field sets a second, lower threshold. A frame whose length
    /// is between the two values is read only if `LinkEnd::accepts_long_frame` returns true.
    max: usize,
    long: usize,
}

/// Maximum length of a frame header, in bytes. Answer frames have the longest header.
const MAX_HEADER_LEN: usize = 1 + 8 + 1 + 8 + 1;

impl ReadBuffer {
    pub(super) fn new(long: usize, max: usize) -> Self {
        Self {
            buffer: vec![0; INITIAL_READ_SIZE],
            from: 0,
            to: 0,
            discard_len: 0,
            was_filled: false,
            max,
            long,
        }
    }

    /// Returns whether the buffer is at a frame boundary, where the connection may close cleanly.
    pub(super) fn is_complete(&self) -> bool {
        self.from == self.to && self.discard_len == 0
    }

    /// Reads available data. Returns the number of bytes read, or 0 at the end of the stream.
    pub(super) fn poll_read(
        &mut self,
        channel: &mut Channel,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, StreamError>> {
        self.make_room()?;
        let mut buf = ReadBuf::new(&mut self.buffer[self.to..]);
        ready!(Pin::new(channel).poll_read(cx, &mut buf))?;
        let len = buf.filled().len();
        self.to += len;
        self.was_filled = self.to == self.buffer.len();
        let discard_len = self.discard_len.min(self.to - self.from);
        self.from += discard_len;
        self.discard_len -= discard_len;
        Poll::Ready(Ok(len))
    }

    /// Releases the memory that an idle connection does not need.
    pub(super) fn shrink(&mut self) {
        if self.from == self.to && self.buffer.len() > INITIAL_READ_SIZE {
            (self.from, self.to) = (0, 0);
            self.buffer = vec![0; INITIAL_READ_SIZE];
        }
    }

    /// Calls `handle` with up to `count` complete frames, and removes the frames that it has consumed. Returns whether
    /// there were any.
    pub(super) fn consume(
        &mut self,
        count: usize,
        handle: impl FnOnce(&mut BufferedFrames<'_>) -> Result<(), StreamError>,
    ) -> Result<bool, StreamError> {
        let mut frames = BufferedFrames { bytes: &self.buffer[self.from..self.to], max_len: self.max, count };
        handle(&mut frames)?;
        self.from = self.to - frames.bytes.len();
        Ok(frames.count < count)
    }

    /// Returns the length of the next frame if its length prefix has been received.
    fn length(&self) -> Result<Option<usize>, WireError> {
        let Some(len) = self.buffer[self.from..self.to].first_chunk::<LENGTH>() else { return Ok(None) };
        let len = u32::from_le_bytes(*len) as usize;
        if len > self.max { Err(WireError::TooLong) } else { Ok(Some(len)) }
    }

    /// Returns the start and end offsets of the next frame in the buffer, if that frame has been received
    /// completely.
    pub(super) fn frame(&self) -> Result<Option<(usize, usize)>, WireError> {
        let at = self.from + LENGTH;
        Ok(self.length()?.map(|len| (at, at + len)).filter(|(_, to)| *to <= self.to))
    }

    /// Makes space in the buffer for the next read. If the last read filled the buffer, its size is doubled,
    /// up to a limit.
    fn make_room(&mut self) -> Result<(), WireError> {
        if self.from == self.to {
            (self.from, self.to) = (0, 0);
            // Release the memory that an unusually long frame required.
            let usual = MAX_READ_SIZE.max(LENGTH + self.long);
            if self.buffer.len() > usual {
                self.buffer = vec![0; usual];
            }
        }
        let wanted = self.length()?.map_or(0, |len| LENGTH + len);
        if self.to == self.buffer.len() || self.from > 0 && self.from + wanted > self.buffer.len() {
            self.buffer.copy_within(self.from..self.to, 0);
            (self.from, self.to) = (0, self.to - self.from);
        }
        if self.to == self.buffer.len() || self.was_filled && self.buffer.len() < MAX_READ_SIZE {
            let len = (self.buffer.len() * 2).clamp(INITIAL_READ_SIZE, MAX_READ_SIZE.max(LENGTH + self.max));
            self.buffer.resize(len, 0);
            self.was_filled = false;
        }
        Ok(())
    }

    /// Returns the part of the next frame that has been received so far, and the frame's total length.
    /// Returns `None` if the frame's header has not arrived yet. Also returns `None` if the frame is at most
    /// `self.long` bytes long.
    pub(super) fn partial_frame(&self) -> Result<Option<(Frame<'_>, usize)>, WireError> {
        let there = &self.buffer[self.from..self.to];
        match self.length()? {
            Some(len) if len > self.long && there.len() >= LENGTH + MAX_HEADER_LEN => {
                let partial_frame = read(&there[LENGTH..there.len().min(LENGTH + len)])?;
                Ok(Some((partial_frame, len)))
            }
            _ => Ok(None),
        }
    }

    /// Discards the next frame, including the part that has not been received yet.
    pub(super) fn skip(&mut self) -> Result<(), WireError> {
        let (len, there) = (self.length()?.map_or(0, |len| LENGTH + len), self.to - self.from);
        self.from += len.min(there);
        self.discard_len = len.saturating_sub(there);
        Ok(())
    }
}
