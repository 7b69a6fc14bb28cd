//! A connection that switches to encryption after the handshake. From then on, writes are sent as encrypted
//! records, and incoming records are decrypted before they are read.
//!
//! A record is a little-endian length field of two bytes, followed by that many bytes of ciphertext. A peer that
//! refuses the stream sends the marker [`REFUSED`] and one byte with the reason instead of a record.

use std::io;
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::BufMut;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::encryption::{MAX_RECORD, StreamEncryption, TAG};
use memberlist_protocol::wire::stream::REFUSED;
use memberlist_protocol::wire::stream::StreamRejection;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, BufReader, ReadBuf};
use zeroize::Zeroize;

use super::Connection;
use crate::security::revocation::Revocation;

/// The size of a record's length field, in bytes.
const LENGTH_FIELD_SIZE: usize = 2;

/// The size of the buffer for reading ahead, in bytes. Longer reads bypass the buffer.
const READ_AHEAD_SIZE: usize = 4096;

/// The error returned when the peer refuses a stream because the cluster label or encryption key does not
/// match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer refused the stream: label or key mismatch")]
pub(crate) struct Refused(pub(crate) StreamRejection);

/// A connection, plus its encryption state once both sides have agreed on keys.
pub(crate) struct Channel {
    inner: Box<dyn Connection>,
    encryption: Option<StreamEncryption>,
    /// Once this completes, all reads and writes fail, even those of buffered bytes.
    pub(crate) revocation: Revocation,
    /// Bytes that have been written to the channel but not yet encrypted.
    outgoing_plaintext: Vec<u8>,
    /// The encrypted record that is being sent.
    outgoing_record: Buffer,
    /// The bytes received so far of the current encrypted record, including its length field.
    incoming_record: Vec<u8>,
    /// The decrypted contents of the last complete record.
    incoming_plaintext: Buffer,
}

/// Bytes that are sent or read piece by piece.
#[derive(Default)]
struct Buffer {
    bytes: Vec<u8>,
    /// The number of bytes at the start of `bytes` that have already been sent or read.
    consumed: usize,
}

impl Buffer {
    fn has_remaining(&self) -> bool {
        self.consumed < self.bytes.len()
    }

    fn remaining(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }
}

impl Channel {
    pub(crate) fn new(inner: Box<dyn Connection>) -> Self {
        Self {
            inner,
            encryption: None,
            revocation: Revocation::Never,
            outgoing_plaintext: Vec::new(),
            outgoing_record: Buffer::default(),
            incoming_record: Vec::new(),
            incoming_plaintext: Buffer::default(),
        }
    }

    /// Enables encryption in both directions. The caller must flush all pending writes first.
    pub(crate) fn encrypt(&mut self, encryption: StreamEncryption) {
        self.encryption = Some(encryption);
    }

    /// Reads ahead on an encrypted connection, so that a short record takes one system call instead of three.
    pub(crate) fn with_read_ahead(mut self) -> Self {
        if self.encryption.is_some() {
            // `Channel` implements `Drop`, so the connection can only be moved out in exchange for another.
            let placeholder = Box::new(tokio::io::empty());
            let inner = std::mem::replace(&mut self.inner, placeholder);
            self.inner = Box::new(BufReader::with_capacity(READ_AHEAD_SIZE, inner));
        }
        self
    }

    /// Switches back to plaintext, so that the node can report a key mismatch to the peer.
    pub(crate) fn stop_encryption(&mut self) {
        self.encryption = None;
    }

    /// Fails if the connection has been revoked. Otherwise arranges for a revocation to wake the task.
    fn check_revocation(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match Pin::new(&mut self.revocation).poll(cx) {
            Poll::Ready(revoked) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, revoked)),
            Poll::Pending => Ok(()),
        }
    }

    /// Encrypts the buffered plaintext as one record.
    fn encrypt_record(&mut self) -> io::Result<()> {
        if let Some(encryption) = &mut self.encryption {
            encryption
                .seal(&self.outgoing_plaintext, &mut self.outgoing_record.bytes)
                .map_err(invalid_data)?;
        }
        self.outgoing_plaintext.clear();
        Ok(())
    }

    /// Appends as much of `buf` as fits to the current record, and returns the number of bytes. If the current
    /// record is full, encrypts it and starts a new one.
    fn poll_append(&mut self, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.outgoing_plaintext.len() == MAX_RECORD {
            // Only one encrypted record may wait, so that a peer that does not read stops the writer.
            ready!(self.poll_send_record(cx))?;
            self.encrypt_record()?;
        }

        let len = buf.len().min(MAX_RECORD - self.outgoing_plaintext.len());
        self.outgoing_plaintext.extend_from_slice(&buf[..len]);
        Poll::Ready(Ok(len))
    }

    /// Writes the rest of the outgoing record to the underlying connection.
    fn poll_send_record(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let record = &mut self.outgoing_record;
        while record.has_remaining() {
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, record.remaining()))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            record.consumed += written;
        }

        record.bytes.clear();
        record.consumed = 0;
        Poll::Ready(Ok(()))
    }

    /// Reads from the connection until `len` bytes of the incoming record are buffered. Returns false if the
    /// stream ends before the record's first byte.
    fn poll_fill_record(&mut self, cx: &mut Context<'_>, len: usize) -> Poll<io::Result<bool>> {
        while self.incoming_record.len() < len {
            let missing = len - self.incoming_record.len();
            self.incoming_record.reserve(missing);

            // Read into the spare capacity. Filling it with zeros before each partial read would take quadratic time.
            let mut spare = (&mut self.incoming_record).limit(missing);
            let received = ready!(pin!(self.inner.read_buf(&mut spare)).poll(cx))?;
            match received {
                0 if self.incoming_record.is_empty() => return Poll::Ready(Ok(false)),
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                _ => {}
            }
        }
        Poll::Ready(Ok(true))
    }

    /// Receives and decrypts the next record. Returns false at the end of the stream.
    fn poll_receive_record(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let has_record = ready!(self.poll_fill_record(cx, LENGTH_FIELD_SIZE))?;
        if !has_record {
            return Poll::Ready(Ok(false));
        }

        let length_field = [self.incoming_record[0], self.incoming_record[1]];
        // A refusal cannot be mistaken for a record, because its first bytes exceed the length of any record.
        if REFUSED.starts_with(&length_field) {
            ready!(self.poll_fill_record(cx, REFUSED.len() + 1))?;
            let reason = self.incoming_record[REFUSED.len()];
            let rejection = StreamRejection::read(reason).map_err(invalid_data)?;
            let error = io::Error::new(io::ErrorKind::InvalidData, Refused(rejection));
            return Poll::Ready(Err(error));
        }

        let ciphertext_len = usize::from(u16::from_le_bytes(length_field));
        if ciphertext_len > MAX_RECORD + TAG {
            return Poll::Ready(Err(invalid_data(WireError::TooLong)));
        }
        ready!(self.poll_fill_record(cx, LENGTH_FIELD_SIZE + ciphertext_len))?;

        self.decrypt_record().map_err(invalid_data)?;
        Poll::Ready(Ok(true))
    }

    /// Decrypts the complete incoming record, and makes its contents available for reading.
    fn decrypt_record(&mut self) -> Result<(), WireError> {
        self.incoming_record.drain(..LENGTH_FIELD_SIZE);
        if let Some(encryption) = &mut self.encryption {
            encryption.open(&mut self.incoming_record)?;
        }
        if self.incoming_record.is_empty() {
            // Peers never send empty records, and a long run of empty records would keep this thread busy.
            return Err(WireError::Empty);
        }

        // The next record reuses the allocation of the previous one.
        std::mem::swap(&mut self.incoming_plaintext.bytes, &mut self.incoming_record);
        self.incoming_plaintext.consumed = 0;
        self.incoming_record.clear();
        Ok(())
    }
}

fn invalid_data(error: WireError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Zeroizes the plaintext buffers of an encrypted stream, because they may contain encryption keys.
impl Drop for Channel {
    fn drop(&mut self) {
        if self.encryption.is_some() {
            self.outgoing_plaintext.zeroize();
            self.incoming_record.zeroize();
            self.incoming_plaintext.bytes.zeroize();
        }
    }
}

impl AsyncRead for Channel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_revocation(cx)?;
        if self.encryption.is_none() {
            return Pin::new(&mut self.inner).poll_read(cx, buf);
        }

        while !self.incoming_plaintext.has_remaining() {
            if buf.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }
            let has_record = ready!(self.poll_receive_record(cx))?;
            if !has_record {
                // A read of no bytes signals the end of the stream.
                return Poll::Ready(Ok(()));
            }
        }

        let plaintext = self.incoming_plaintext.remaining();
        let len = buf.remaining().min(plaintext.len());
        buf.put_slice(&plaintext[..len]);
        self.incoming_plaintext.consumed += len;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Channel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_revocation(cx)?;
        if self.encryption.is_none() {
            return Pin::new(&mut self.inner).poll_write(cx, buf);
        }
        self.poll_append(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_revocation(cx)?;
        if self.encryption.is_none() {
            return Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        }

        // Pack as many buffers as possible into one record.
        let mut written = 0;
        for buf in bufs.iter().filter(|buf| !buf.is_empty()) {
            if written > 0 && self.outgoing_plaintext.len() == MAX_RECORD {
                break;
            }
            match self.poll_append(cx, buf) {
                Poll::Ready(Ok(len)) => written += len,
                // The bytes already taken must be reported first. The caller then retries the rest.
                _ if written > 0 => break,
                pending_or_error => return pending_or_error,
            }
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_revocation(cx)?;

        // Send the previous record first. Otherwise, a writer that flushes after each write would buffer
        // records without limit while the peer is not reading.
        ready!(self.poll_send_record(cx))?;
        if !self.outgoing_plaintext.is_empty() {
            self.encrypt_record()?;
            ready!(self.poll_send_record(cx))?;
        }
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use memberlist_protocol::keyring::Key;
    use memberlist_protocol::wire::encryption::{Encryption, Opening, StreamEnd};
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    fn encrypted_pair(capacity: usize) -> (Channel, Channel) {
        let mut encryption = Encryption::new(&[Key::from_bytes(&[1; 32]).unwrap()]);
        let opening = Opening { key: encryption.primary().unwrap(), half: encryption.half(1) };
        let acceptor_half = encryption.half(2);
        let encrypted_channel = |connection, end| {
            let mut channel = Channel::new(Box::new(connection));
            channel.encrypt(encryption.stream(b"", opening, acceptor_half, end).unwrap());
            channel
        };

        let (dialled, accepted) = duplex(capacity);
        (encrypted_channel(dialled, StreamEnd::Dialled), encrypted_channel(accepted, StreamEnd::Accepted))
    }

    /// Writes `bytes` to an encrypted stream without encrypting them. Returns the error of the peer's read.
    async fn read_error_after(bytes: &[u8]) -> io::Error {
        let (mut writer, mut reader) = encrypted_pair(1000);
        writer.stop_encryption();
        writer.write_all(bytes).await.unwrap();
        reader.read_u8().await.unwrap_err()
    }

    fn cause<E: std::error::Error + 'static>(error: &io::Error) -> Option<&E> {
        error.get_ref()?.downcast_ref()
    }

    #[tokio::test]
    async fn encrypted_stream_carries_bytes_unchanged_for_any_chunk_size() {
        for capacity in [1, 7, 1000, 100_000] {
            let (mut a, mut b) = encrypted_pair(capacity);
            let body: Vec<u8> = (0..100_000_u32).map(|i| (i % 251) as u8).collect();
            let expected = body.clone();
            let write = async {
                for part in body.chunks(7001) {
                    a.write_all(part).await.unwrap();
                }
                a.write_all(b"").await.unwrap();
                a.flush().await.unwrap();
                a.flush().await.unwrap();
                a.shutdown().await.unwrap();
            };
            let mut got = Vec::new();
            let (_, read) = tokio::join!(write, b.read_to_end(&mut got));
            read.unwrap();
            assert!(got == expected, "{} bytes with capacity {capacity}", got.len());
        }
    }

    #[tokio::test]
    async fn encrypted_stream_buffers_two_records_at_most_if_peer_does_not_read() {
        let (mut a, mut b) = encrypted_pair(1000);
        let piece = [7; 100];
        let mut taken = 0;
        let mut cx = Context::from_waker(std::task::Waker::noop());
        for _ in 0..10_000 {
            if let Poll::Ready(len) = Pin::new(&mut a).poll_write(&mut cx, &piece) {
                taken += len.unwrap();
            }
            let _ = Pin::new(&mut a).poll_flush(&mut cx);
        }
        assert!(taken <= 2 * MAX_RECORD, "{taken} bytes");
        let mut got = vec![0; taken];
        let (flushed, read) = tokio::join!(a.flush(), b.read_exact(&mut got));
        assert_eq!((flushed.unwrap(), read.unwrap()), ((), taken));
    }

    #[tokio::test]
    async fn encrypted_stream_fails_on_a_record_that_cannot_be_decrypted() {
        let mut record = vec![17, 0];
        record.extend([0; 17]);
        let error = read_error_after(&record).await;
        assert_eq!(cause(&error), Some(&WireError::Seal));
    }

    #[tokio::test]
    async fn encrypted_stream_fails_on_a_refusal() {
        let error = read_error_after(&StreamRejection::Key.answer()).await;
        assert_eq!(cause(&error), Some(&Refused(StreamRejection::Key)));
    }

    #[tokio::test]
    async fn encrypted_stream_fails_on_an_oversized_record() {
        let error = read_error_after(&[0xFF, 0x7F]).await;
        assert_eq!(cause(&error), Some(&WireError::TooLong));
    }

    #[tokio::test]
    async fn encrypted_stream_fails_on_an_empty_record() {
        let (mut writer, mut reader) = encrypted_pair(1000);
        let mut empty_record = Vec::new();
        writer.encryption.as_mut().unwrap().seal(b"", &mut empty_record).unwrap();
        writer.stop_encryption();
        writer.write_all(&empty_record).await.unwrap();

        let error = reader.read_u8().await.unwrap_err();
        assert_eq!(cause(&error), Some(&WireError::Empty));
    }

    #[tokio::test]
    async fn encrypted_stream_fails_on_a_truncated_record() {
        let (mut writer, mut reader) = encrypted_pair(1000);
        writer.stop_encryption();
        writer.write_all(&[17, 0, 1]).await.unwrap();
        drop(writer);

        assert_eq!(reader.read_u8().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
