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
use crate::messaging::message_bytes::MessageBytes;
use crate::network::channel::Channel;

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

/// Maximum length of a frame header, in bytes. Response frames have the longest header: the frame's type, its sequence
/// number, the lane and the sequence number of the request, and the kind of the response.
const MAX_HEADER_LEN: usize = 1 + 8 + 1 + 8 + 1;

/// Frames waiting to be written. Small payloads are copied into one buffer, and large payloads are
/// referenced.
///
/// The output is `small`, with each large payload inserted at its offset:
///
/// ```text
///   small[..offset 0]   large[0]   small[offset 0..offset 1]   large[1]   small[offset 1..]
/// ```
#[derive(Default)]
pub(super) struct WriteBuffer {
    /// The headers of all frames, and the small payloads.
    small: Vec<u8>,
    /// The large payloads that have not been written completely.
    large: VecDeque<LargePayload>,
    /// The total size of `large`.
    large_bytes: usize,
    /// The number of bytes of `small` that have been written.
    small_written: usize,
    /// The number of bytes of the first large payload that have been written.
    large_written: usize,
}

struct LargePayload {
    /// The offset in [`WriteBuffer::small`] at which the payload must be inserted into the output.
    offset: usize,
    bytes: Bytes,
}

impl WriteBuffer {
    /// Appends a frame.
    #[inline]
    pub(super) fn push(&mut self, payload: &MessageBytes, write_header: impl FnOnce(&mut Vec<u8>)) {
        write_header(&mut self.small);
        if payload.len() <= MAX_COPIED_PAYLOAD {
            self.small.extend_from_slice(payload);
        } else {
            self.large.push_back(LargePayload { offset: self.small.len(), bytes: payload.to_bytes() });
            self.large_bytes += payload.len();
        }
    }

    /// Returns the underlying byte buffer, so that the caller can append frames that have no payload.
    pub(super) fn frames(&mut self) -> &mut Vec<u8> {
        &mut self.small
    }

    /// Returns whether the buffer holds enough data for one write.
    pub(super) fn is_full(&self) -> bool {
        // A large payload needs two slices: its own, and one for the bytes before it.
        self.small.len() + self.large_bytes >= WRITE_BATCH_SIZE || self.large.len() >= MAX_WRITE_SLICES / 2
    }

    pub(super) fn is_empty(&self) -> bool {
        self.small_written == self.small.len() && self.large.is_empty()
    }

    /// Writes as much as the connection accepts, and returns the number of bytes written.
    pub(super) fn poll_write(
        &mut self,
        channel: &mut Channel,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
        let count = self.gather_slices(&mut slices);

        let written = ready!(Pin::new(channel).poll_write_vectored(cx, &slices[..count]))?;
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.advance(written);
        Poll::Ready(Ok(written))
    }

    /// Fills `slices` with the unwritten bytes, in the order of the output. Returns the number of slices.
    #[inline]
    fn gather_slices<'a>(&'a self, slices: &mut [IoSlice<'a>; MAX_WRITE_SLICES]) -> usize {
        let mut count = 0;
        let mut small_start = self.small_written;

        for (index, payload) in self.large.iter().enumerate() {
            // The payload needs up to two slices: one for the small bytes before it, and its own.
            if count + 2 > MAX_WRITE_SLICES {
                // The rest of `small` must wait too, because this payload comes before its end.
                return count;
            }
            if small_start < payload.offset {
                slices[count] = IoSlice::new(&self.small[small_start..payload.offset]);
                count += 1;
                small_start = payload.offset;
            }
            let payload_start = if index == 0 { self.large_written } else { 0 };
            slices[count] = IoSlice::new(&payload.bytes[payload_start..]);
            count += 1;
        }

        if small_start < self.small.len() && count < MAX_WRITE_SLICES {
            slices[count] = IoSlice::new(&self.small[small_start..]);
            count += 1;
        }
        count
    }

    /// Records that `len` further bytes have been written.
    fn advance(&mut self, mut len: usize) {
        while len > 0 {
            // The bytes up to the next large payload come first.
            let small_end = self.large.front().map_or(self.small.len(), |payload| payload.offset);
            let small_len = len.min(small_end - self.small_written);
            self.small_written += small_len;
            len -= small_len;
            if len == 0 {
                break;
            }

            let Some(payload) = self.large.front() else { break };
            let large_len = len.min(payload.bytes.len() - self.large_written);
            self.large_written += large_len;
            len -= large_len;
            if self.large_written == payload.bytes.len() {
                self.large_bytes -= payload.bytes.len();
                self.large.pop_front();
                self.large_written = 0;
            }
        }

        if self.is_empty() {
            self.small.clear();
            self.small_written = 0;
            self.large_written = 0;
        }
    }
}

/// A cursor over the complete frames in a [`ReadBuffer`].
pub(super) struct BufferedFrames<'a> {
    bytes: &'a [u8],
    max_len: usize,
    /// The number of frames that may still be consumed.
    frames_left: usize,
}

impl<'a> BufferedFrames<'a> {
    /// Returns the next frame. The cursor stops before a frame that is too long, which the buffer then rejects.
    #[inline]
    pub(super) fn peek(&self) -> Option<&'a [u8]> {
        let (prefix, rest) = self.bytes.split_first_chunk()?;
        let len = u32::from_le_bytes(*prefix) as usize;
        let frame = rest.get(..len)?;
        if len > self.max_len || self.frames_left == 0 {
            return None;
        }
        Some(frame)
    }

    /// Consumes the frame that [`peek`](Self::peek) returns.
    #[inline]
    pub(super) fn advance(&mut self) {
        if let Some(frame) = self.peek() {
            self.bytes = &self.bytes[LENGTH + frame.len()..];
            self.frames_left -= 1;
        }
    }
}

/// The limits for the length of incoming frames, in bytes.
#[derive(Clone, Copy)]
pub(super) struct FrameLimits {
    /// A longer frame is read only if `LinkEnd::accepts_long_frame` returns true.
    pub(super) usual_len: usize,
    /// A longer frame is an error.
    pub(super) max_len: usize,
}

/// Received bytes that have not been handled yet. Each frame begins with a length prefix of [`LENGTH`] bytes.
pub(super) struct ReadBuffer {
    /// The unhandled bytes are `buffer[start..end]`.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// Remaining bytes of a frame that is being discarded.
    discard_len: usize,
    /// Whether the last read filled the buffer, in which case the buffer should grow.
    was_filled: bool,
    limits: FrameLimits,
}

impl ReadBuffer {
    pub(super) fn new(limits: FrameLimits) -> Self {
        Self {
            buffer: vec![0; INITIAL_READ_SIZE],
            start: 0,
            end: 0,
            discard_len: 0,
            was_filled: false,
            limits,
        }
    }

    /// Returns whether the buffer is at a frame boundary, where the connection may close cleanly.
    pub(super) fn is_at_frame_boundary(&self) -> bool {
        self.start == self.end && self.discard_len == 0
    }

    /// Reads available data. Returns the number of bytes read, or 0 at the end of the stream.
    pub(super) fn poll_read(
        &mut self,
        channel: &mut Channel,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, StreamError>> {
        self.make_room()?;

        let mut free_space = ReadBuf::new(&mut self.buffer[self.end..]);
        ready!(Pin::new(channel).poll_read(cx, &mut free_space))?;
        let len = free_space.filled().len();
        self.end += len;
        self.was_filled = self.end == self.buffer.len();

        // Drop the bytes that belong to a frame that `skip_frame` has discarded.
        let discarded = self.discard_len.min(self.end - self.start);
        self.start += discarded;
        self.discard_len -= discarded;
        Poll::Ready(Ok(len))
    }

    /// Releases the memory that an idle connection does not need.
    pub(super) fn shrink(&mut self) {
        if self.start == self.end && self.buffer.len() > INITIAL_READ_SIZE {
            self.start = 0;
            self.end = 0;
            self.buffer = vec![0; INITIAL_READ_SIZE];
        }
    }

    /// Calls `handle` with up to `max_frames` complete frames, and removes the frames that it has consumed. Returns
    /// whether there were any.
    pub(super) fn consume(
        &mut self,
        max_frames: usize,
        handle: impl FnOnce(&mut BufferedFrames<'_>) -> Result<(), StreamError>,
    ) -> Result<bool, StreamError> {
        let mut frames = BufferedFrames {
            bytes: &self.buffer[self.start..self.end],
            max_len: self.limits.max_len,
            frames_left: max_frames,
        };
        handle(&mut frames)?;

        self.start = self.end - frames.bytes.len();
        Ok(frames.frames_left < max_frames)
    }

    /// Returns the length of the next frame if its length prefix has been received.
    fn next_frame_len(&self) -> Result<Option<usize>, WireError> {
        let Some(prefix) = self.buffer[self.start..self.end].first_chunk::<LENGTH>() else { return Ok(None) };
        let len = u32::from_le_bytes(*prefix) as usize;
        if len > self.limits.max_len { Err(WireError::TooLong) } else { Ok(Some(len)) }
    }

    /// Returns the length of the next frame including its length prefix, or 0 if that prefix has not been received.
    #[inline]
    fn next_frame_size(&self) -> Result<usize, WireError> {
        Ok(self.next_frame_len()?.map_or(0, |len| LENGTH + len))
    }

    /// Returns whether the next frame has been received completely.
    pub(super) fn has_frame(&self) -> Result<bool, WireError> {
        let Some(len) = self.next_frame_len()? else { return Ok(false) };
        Ok(self.start + LENGTH + len <= self.end)
    }

    /// Makes space for the next read, by rewinding, compacting or growing the buffer. Fails if
    /// the next frame is too long.
    fn make_room(&mut self) -> Result<(), WireError> {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
            // Release the memory that an unusually long frame required.
            let usual_size = MAX_READ_SIZE.max(LENGTH + self.limits.usual_len);
            if self.buffer.len() > usual_size {
                self.buffer = vec![0; usual_size];
            }
        }

        // Move the unhandled bytes to the front if there is too little space behind them.
        let frame_end = self.start + self.next_frame_size()?;
        let overflows_buffer = self.start > 0 && frame_end > self.buffer.len();
        if self.end == self.buffer.len() || overflows_buffer {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }

        // Double the buffer if it is still full, or if a larger buffer would have saved a read.
        let wants_larger_reads = self.was_filled && self.buffer.len() < MAX_READ_SIZE;
        if self.end == self.buffer.len() || wants_larger_reads {
            let max_size = MAX_READ_SIZE.max(LENGTH + self.limits.max_len);
            let new_size = (self.buffer.len() * 2).clamp(INITIAL_READ_SIZE, max_size);
            self.buffer.resize(new_size, 0);
            self.was_filled = false;
        }
        Ok(())
    }

    /// If the next frame is longer than usual and its header has arrived, returns the part of that frame that has been
    /// received so far, and the frame's total length.
    pub(super) fn long_frame(&self) -> Result<Option<(Frame<'_>, usize)>, WireError> {
        let Some(len) = self.next_frame_len()? else { return Ok(None) };
        let received = &self.buffer[self.start..self.end];
        if len <= self.limits.usual_len || received.len() < LENGTH + MAX_HEADER_LEN {
            return Ok(None);
        }

        let frame_end = received.len().min(LENGTH + len);
        let partial_frame = read(&received[LENGTH..frame_end])?;
        Ok(Some((partial_frame, len)))
    }

    /// Discards the next frame, including the part that has not been received yet.
    pub(super) fn skip_frame(&mut self) -> Result<(), WireError> {
        let frame_size = self.next_frame_size()?;
        let received_len = self.end - self.start;
        self.start += frame_size.min(received_len);
        self.discard_len = frame_size.saturating_sub(received_len);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// A write buffer, the bytes of the frames that it has received, and the bytes that have left it.
    #[derive(Default)]
    struct Model {
        buffer: WriteBuffer,
        expected: Vec<u8>,
        output: Vec<u8>,
    }

    impl Model {
        fn push(&mut self, header: &[u8], payload: &[u8]) {
            self.expected.extend_from_slice(header);
            self.expected.extend_from_slice(payload);
            self.buffer.push(&payload.to_vec().into(), |out| out.extend_from_slice(header));
        }

        fn push_without_payload(&mut self, frame: &[u8]) {
            self.expected.extend_from_slice(frame);
            self.buffer.frames().extend_from_slice(frame);
        }

        /// Writes once to a connection that accepts at most `max_len` bytes.
        fn write(&mut self, max_len: usize) {
            let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
            let count = self.buffer.gather_slices(&mut slices);

            let mut written = 0;
            for slice in &slices[..count] {
                let len = slice.len().min(max_len - written);
                self.output.extend_from_slice(&slice[..len]);
                written += len;
            }
            assert_eq!(written == 0, self.buffer.is_empty(), "a write should make progress");
            self.buffer.advance(written);
        }

        /// Empties the buffer, and returns whether all frames have left it whole and in order.
        fn drain(mut self, max_len: usize) -> bool {
            while !self.buffer.is_empty() {
                self.write(max_len);
            }
            assert!(!self.buffer.is_full(), "an empty buffer should accept frames");
            self.output == self.expected
        }
    }

    #[test]
    fn write_buffer_keeps_the_order_when_its_payloads_exceed_the_slices_of_one_write() {
        for payloads in [1, 31, 32, 33, 70] {
            for max_len in [usize::MAX, 100_000] {
                let mut model = Model::default();
                for number in 0..payloads {
                    model.push(b"header", &[number; MAX_COPIED_PAYLOAD + 1]);
                }
                model.push_without_payload(b"ack");
                assert!(model.drain(max_len), "{payloads} payloads, writes of {max_len} bytes");
            }
        }
    }

    #[test]
    fn write_buffer_emits_any_frames_whole_and_in_order_under_any_partial_writes() {
        let payload_sizes = [
            0..=0,
            1..=300,
            MAX_COPIED_PAYLOAD - 1..=MAX_COPIED_PAYLOAD + 2,
            MAX_COPIED_PAYLOAD + 1..=3 * MAX_COPIED_PAYLOAD,
        ];
        let write_limits = [1, 20, MAX_COPIED_PAYLOAD, WRITE_BATCH_SIZE, 10 * WRITE_BATCH_SIZE];
        let mut pool = vec![0; 100 * MAX_COPIED_PAYLOAD];
        Xoshiro256PlusPlus::seed_from_u64(0).fill(&mut pool[..]);
        let draw_bytes =
            |rng: &mut Xoshiro256PlusPlus, len| &pool[rng.random_range(0..pool.len() - len)..][..len];

        for seed in 0..500 {
            // Each seed uses only some of the sizes, so that long runs of large payloads occur.
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let sizes = &payload_sizes[rng.random_range(0..payload_sizes.len())..];
            let frames_per_write = *[1, 4, MAX_WRITE_SLICES as u32].choose(&mut rng).unwrap();

            let mut model = Model::default();
            for _ in 0..rng.random_range(1..3 * MAX_WRITE_SLICES) {
                let header_len = rng.random_range(0..=MAX_HEADER_LEN);
                let header = draw_bytes(&mut rng, header_len);
                if rng.random_ratio(1, 8) {
                    model.push_without_payload(header);
                } else {
                    let range = sizes.choose(&mut rng).unwrap().clone();
                    let payload_len = rng.random_range(range);
                    model.push(header, draw_bytes(&mut rng, payload_len));
                }

                if rng.random_ratio(1, frames_per_write) {
                    let limit = *write_limits.choose(&mut rng).unwrap();
                    model.write(rng.random_range(1..=limit));
                }
            }
            let max_len = rng.random_range(MAX_COPIED_PAYLOAD..2 * WRITE_BATCH_SIZE);
            assert!(model.drain(max_len), "seed {seed}");
        }
    }
}
