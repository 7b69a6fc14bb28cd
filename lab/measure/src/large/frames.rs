//! Stream framing with the same compression and encryption as a real node.

use std::cell::RefCell;

use bytes::{Buf, Bytes, BytesMut};
use memberlist_protocol::wire::compression::{BLOCK, BLOCK_HEAD, BlockHead, WORTHWHILE, pack_block};
use memberlist_protocol::wire::encryption::{KeyShare, Opening, SEAL_HEAD, StreamEncryption, StreamEnd};
use memberlist_protocol::wire::packet::{PacketCodec, StreamPreamble};
use memberlist_protocol::wire::stream::StreamKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Error;

/// The bit in a frame's length field that marks the frame as compressed.
const PACKED: u32 = 1 << 31;

/// One end of a stream without a label.
pub(super) struct Frames {
    stream: TcpStream,
    encryption: Option<StreamEncryption>,
    /// Decrypted bytes that have not been read yet.
    unread: BytesMut,
}

impl Frames {
    /// Opens a push/pull for the instance `run`.
    pub(super) async fn open(
        stream: TcpStream,
        codec: &RefCell<PacketCodec>,
        run: u64,
    ) -> Result<Self, Error> {
        let mut this = Self { stream, encryption: None, unread: BytesMut::new() };
        let preamble = codec.borrow_mut().open_stream(run);
        match preamble {
            StreamPreamble::Plain(head) => this.write_bytes(&head).await?,
            StreamPreamble::Sealed(head, opening) => {
                this.write_bytes(&head).await?;
                let share = KeyShare::read(this.read().await?[..].try_into()?);
                this.encryption = codec.borrow_mut().seals().stream(b"", opening, share, StreamEnd::Dialled);
            }
            StreamPreamble::HashiCorp => {
                return Err("simulated peers support only the native wire format".into());
            }
        }
        this.write_bytes(&[StreamKind::PushPull.byte()]).await?;
        Ok(this)
    }

    /// Accepts a stream for the instance `run`, and returns it with its kind.
    pub(super) async fn accept(
        stream: TcpStream,
        codec: &RefCell<PacketCodec>,
        run: u64,
    ) -> Result<(Self, StreamKind), Error> {
        let mut this = Self { stream, encryption: None, unread: BytesMut::new() };
        // Skip the wire format byte and the flags.
        this.read_bytes(2).await?;
        if codec.borrow().seals_out() {
            let opening = Opening::read(this.read_bytes(SEAL_HEAD).await?[..].try_into()?);
            let share = codec.borrow_mut().seals().half(run);
            this.write(&share.to_bytes()).await?;
            this.encryption = codec.borrow_mut().seals().stream(b"", opening, share, StreamEnd::Accepted);
        }
        let kind = StreamKind::of(this.read_bytes(1).await?.get_u8())?;
        Ok((this, kind))
    }

    pub(super) async fn read(&mut self) -> Result<Bytes, Error> {
        let field = self.read_bytes(4).await?.get_u32_le();
        let (len, mut frame) = ((field & !PACKED) as usize, Vec::new());
        if field & PACKED == 0 {
            return self.read_bytes(len).await;
        }
        while frame.len() < len {
            let head =
                BlockHead::read(self.read_bytes(BLOCK_HEAD).await?[..].try_into()?, len - frame.len())?;
            head.unpack(&self.read_bytes(head.packed).await?, &mut frame)?;
        }
        Ok(frame.into())
    }

    pub(super) async fn write(&mut self, frame: &[u8]) -> Result<(), Error> {
        let len = frame.len() as u32;
        if frame.len() < WORTHWHILE {
            return self.write_bytes(&[&len.to_le_bytes(), frame].concat()).await;
        }
        let mut out = (len | PACKED).to_le_bytes().to_vec();
        frame.chunks(BLOCK).for_each(|block| _ = pack_block(block, &mut out));
        self.write_bytes(&out).await
    }

    async fn read_bytes(&mut self, len: usize) -> Result<Bytes, Error> {
        while self.unread.len() < len {
            let size = match self.encryption {
                Some(_) => self.stream.read_u16_le().await?.into(),
                None => len,
            };
            let mut record = vec![0; size];
            self.stream.read_exact(&mut record).await?;
            self.encryption.iter_mut().try_for_each(|encryption| encryption.open(&mut record))?;
            self.unread.extend_from_slice(&record);
        }
        Ok(self.unread.split_to(len).freeze())
    }

    async fn write_bytes(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        let mut records = Vec::new();
        if let Some(encryption) = &mut self.encryption {
            while !bytes.is_empty() {
                bytes = &bytes[encryption.seal(bytes, &mut records)?..];
            }
            bytes = &records;
        }
        Ok(self.stream.write_all(bytes).await?)
    }
}
