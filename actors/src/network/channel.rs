//! A connection that switches to encryption after the handshake. From then on, writes are sent as encrypted
//! records, and incoming records are decrypted before they are read.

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
    plain: Vec<u8>,
    /// Encrypted output, and the offset of the first unsent byte.
    out: (Vec<u8>, usize),
    /// The bytes received so far of the current encrypted record, including its length field.
    record: Vec<u8>,
    /// Decrypted input, and the offset of the first unread byte.
    decrypted: (Vec<u8>, usize),
}

impl Channel {
    pub(crate) fn new(inner: Box<dyn Connection>) -> Self {
        Self {
            inner,
            encryption: None,
            revocation: Revocation::Never,
            plain: Vec::new(),
            out: Default::default(),
            record: Vec::new(),
            decrypted: Default::default(),
        }
    }

    /// Enables encryption in both directions. The caller must flush all pending writes first.
    pub(crate) fn encrypt(&mut self, encryption: StreamEncryption) {
        self.encryption = Some(encryption);
    }

    /// Reads ahead on an encrypted connection, so that a short record takes one system call instead of three.
    pub(crate) fn with_read_ahead(mut self) -> Self {
        if self.encryption.is_some() {
            let inner = std::mem::replace(&mut self.inner, Box::new(tokio::io::empty()));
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
            encryption.seal(&self.plain, &mut self.out.0).map_err(invalid)?;
        }
        self.plain.clear();
        Ok(())
    }

    /// Appends as much of `buf` as fits to the current record, and returns the number of bytes.
    fn poll_append(&mut self, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.plain.len() == MAX_RECORD {
            // Send the previous record first.
            ready!(self.poll_out(cx))?;
            self.encrypt_record()?;
        }
        let len = buf.len().min(MAX_RECORD - self.plain.len());
        self.plain.extend_from_slice(&buf[..len]);
        Poll::Ready(Ok(len))
    }

    /// Writes the buffered encrypted bytes to the underlying connection.
    fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (out, at) = &mut self.out;
        while *at < out.len() {
            match ready!(Pin::new(&mut self.inner).poll_write(cx, &out[*at..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => *at += written,
            }
        }
        out.clear();
        *at = 0;
        Poll::Ready(Ok(()))
    }

    /// Reads from the connection until `len` bytes of the current encrypted record are buffered. Returns
    /// false if the stream ends before the record's first byte.
    fn poll_record(&mut self, cx: &mut Context<'_>, len: usize) -> Poll<io::Result<bool>> {
        while self.record.len() < len {
            let missing = len - self.record.len();
            self.record.reserve(missing);

            // Read into the spare capacity. Filling it with zeros before each partial read would take quadratic time.
            let mut spare = (&mut self.record).limit(missing);
            let received = ready!(pin!(self.inner.read_buf(&mut spare)).poll(cx))?;
            match received {
                0 if self.record.is_empty() => return Poll::Ready(Ok(false)),
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                _ => {}
            }
        }
        Poll::Ready(Ok(true))
    }

    /// Decrypts the next record. Returns false at the end of the stream.
    fn poll_decrypt(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if !ready!(self.poll_record(cx, LENGTH_FIELD_SIZE))? {
            return Poll::Ready(Ok(false));
        }
        if self.record[..LENGTH_FIELD_SIZE] == REFUSED[..LENGTH_FIELD_SIZE] {
            ready!(self.poll_record(cx, REFUSED.len() + 1))?;
            let why = StreamRejection::read(self.record[REFUSED.len()]).map_err(invalid)?;
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, Refused(why))));
        }
        let len = usize::from(u16::from_le_bytes([self.record[0], self.record[1]]));
        if len > MAX_RECORD + TAG {
            return Poll::Ready(Err(invalid(WireError::TooLong)));
        }
        ready!(self.poll_record(cx, LENGTH_FIELD_SIZE + len))?;
        self.record.drain(..LENGTH_FIELD_SIZE);
        if let Some(encryption) = &mut self.encryption {
            encryption.open(&mut self.record).map_err(invalid)?;
        }
        if self.record.is_empty() {
            // Peers never send empty records, and a long run of empty records would keep this thread busy.
            return Poll::Ready(Err(invalid(WireError::Empty)));
        }
        // The next record reuses the allocation of the previous one.
        std::mem::swap(&mut self.decrypted.0, &mut self.record);
        self.decrypted.1 = 0;
        self.record.clear();
        Poll::Ready(Ok(true))
    }
}

fn invalid(error: WireError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Zeroizes the plaintext buffers of an encrypted stream, because they may contain encryption keys.
impl Drop for Channel {
    fn drop(&mut self) {
        if self.encryption.is_some() {
            self.plain.zeroize();
            self.record.zeroize();
            self.decrypted.0.zeroize();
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
        loop {
            let (decrypted, at) = &mut self.decrypted;
            if *at < decrypted.len() {
                let len = buf.remaining().min(decrypted.len() - *at);
                buf.put_slice(&decrypted[*at..*at + len]);
                *at += len;
                return Poll::Ready(Ok(()));
            }
            if buf.remaining() == 0 || !ready!(self.poll_decrypt(cx))? {
                return Poll::Ready(Ok(()));
            }
        }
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
        let mut taken = 0;
        for buf in bufs.iter().filter(|buf| !buf.is_empty()) {
            if taken > 0 && self.plain.len() == MAX_RECORD {
                break;
            }
            match self.poll_append(cx, buf) {
                Poll::Ready(Ok(len)) => taken += len,
                // The caller retries the remaining bytes.
                _ if taken > 0 => break,
                other => return other,
            }
        }
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_revocation(cx)?;
        // Send the previous record first. Otherwise, a writer that flushes after each write would buffer
        // records without limit while the peer is not reading.
        ready!(self.poll_out(cx))?;
        if !self.plain.is_empty() {
            self.encrypt_record()?;
            ready!(self.poll_out(cx))?;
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
        let accepted = encryption.half(2);
        let [a, b] = [StreamEnd::Dialled, StreamEnd::Accepted]
            .map(|end| encryption.stream(b"", opening, accepted, end).unwrap());
        let (x, y) = duplex(capacity);
        let (mut x, mut y) = (Channel::new(Box::new(x)), Channel::new(Box::new(y)));
        x.encrypt(a);
        y.encrypt(b);
        (x, y)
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
        let (mut taken, piece) = (0, [7; 100]);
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
    async fn encrypted_stream_fails_on_bad_records_refusals_and_truncation() {
        let (mut raw, mut b) = encrypted_pair(1000);
        raw.stop_encryption();
        raw.write_all(&[17, 0]).await.unwrap();
        raw.write_all(&[0; 17]).await.unwrap();
        let error = b.read_u8().await.unwrap_err();
        assert_eq!(error.get_ref().and_then(|e| e.downcast_ref()), Some(&WireError::Seal));

        let (mut raw, mut b) = encrypted_pair(1000);
        raw.stop_encryption();
        raw.write_all(&StreamRejection::Key.answer()).await.unwrap();
        let error = b.read_u8().await.unwrap_err();
        assert_eq!(error.get_ref().and_then(|e| e.downcast_ref()), Some(&Refused(StreamRejection::Key)));

        let (mut raw, mut b) = encrypted_pair(1000);
        raw.stop_encryption();
        raw.write_all(&[0xFF, 0x7F]).await.unwrap();
        let error = b.read_u8().await.unwrap_err();
        assert_eq!(error.get_ref().and_then(|e| e.downcast_ref()), Some(&WireError::TooLong));

        let (mut raw, mut b) = encrypted_pair(1000);
        let mut empty = Vec::new();
        raw.encryption.as_mut().unwrap().seal(b"", &mut empty).unwrap();
        raw.stop_encryption();
        raw.write_all(&empty).await.unwrap();
        let error = b.read_u8().await.unwrap_err();
        assert_eq!(error.get_ref().and_then(|e| e.downcast_ref()), Some(&WireError::Empty));

        let (mut raw, mut b) = encrypted_pair(1000);
        raw.stop_encryption();
        raw.write_all(&[17, 0, 1]).await.unwrap();
        drop(raw);
        assert_eq!(b.read_u8().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
