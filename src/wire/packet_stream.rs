//! The format of packet streams, which are persistent connections that carry the same packets as UDP.
//!
//! A packet stream starts as a [ping stream](super::stream::StreamKind::Ping) whose first frame is a
//! [`Greeting`] instead of a ping. The *dialler* is the node that opens the connection. The other node, the
//! *acceptor*, responds with its own greeting. Both nodes then send [records](Record):
//!
//! ```text
//! greeting:  FF flags instance(8) address(18) source(18) name
//! record:    length(2) packet  |  00 00 control
//! ```

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BytesMut};

use super::WireError;
use crate::membership::{NodeId, canonical, check_name};

/// The first byte of a greeting. No message starts with this byte.
const GREETING: u8 = 0xFF;

// The flags of a greeting. A status record has only the first.
const LACKS_UDP: u8 = 1;
const PROXIED: u8 = 2;
const WATCH: u8 = 4;

/// The control byte of [`Record::Goodbye`]. Any other control byte holds the flags of a status record.
const GOODBYE: u8 = 0x80;

/// Size of a record's length prefix, in bytes.
const LENGTH_PREFIX: usize = 2;

/// The address that is encoded in place of an unknown source. The decoder recognizes it by port 0.
const NO_SOURCE: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

/// The first frame in each direction of a packet stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Greeting {
    /// The sender.
    pub from: NodeId,
    /// The sender's advertised address.
    pub addr: SocketAddr,
    /// Whether the sender wants to receive its packets over the stream instead of UDP.
    pub lacks_udp: bool,
    /// The local address of the dialler's socket, if the sender is the dialler and knows that address.
    pub source: Option<SocketAddr>,
    /// Whether the stream passes through a proxy. Only the acceptor can tell.
    pub is_proxied: bool,
    /// Whether the dialler keeps the stream only to notice a crash. Such a stream carries no packets, because a
    /// process that exits with unread data resets its connection instead of closing it with a FIN.
    pub is_watch: bool,
}

impl Greeting {
    /// Creates a greeting that says nothing about the stream's path.
    pub fn new(from: NodeId, addr: SocketAddr, lacks_udp: bool) -> Self {
        Self { from, addr, lacks_udp, source: None, is_proxied: false, is_watch: false }
    }

    /// Returns whether the first frame of a ping stream is a greeting.
    pub fn starts(frame: &[u8]) -> bool {
        frame.first() == Some(&GREETING)
    }

    /// Returns whether the dialler's greeting has passed through a proxy. `observed` is the stream's source
    /// address at the acceptor.
    ///
    /// A proxy opens a connection of its own, which has another source port. NAT usually keeps the port, and
    /// otherwise maps the dialler to the IP address that it advertises.
    pub fn passed_a_proxy(&self, observed: SocketAddr) -> bool {
        let has_advertised_ip = observed.ip() == self.addr.ip();
        // If the dialler has not reported its socket's address, only the IP address can be compared.
        let Some(source) = self.source else { return !has_advertised_ip };

        let has_same_port = source.port() == observed.port();
        let is_nat_to_advertised_ip = has_advertised_ip && source.ip() != observed.ip();
        !has_same_port && !is_nat_to_advertised_ip
    }

    /// Encodes the greeting.
    pub fn encode(&self) -> Vec<u8> {
        let flags = flag_if(self.lacks_udp, LACKS_UDP)
            | flag_if(self.is_proxied, PROXIED)
            | flag_if(self.is_watch, WATCH);

        let mut out = vec![GREETING, flags];
        out.extend(self.from.run().to_le_bytes());
        write_address(self.addr, &mut out);
        write_address(self.source.unwrap_or(NO_SOURCE), &mut out);
        out.extend(self.from.name().as_bytes());
        out
    }

    /// Decodes a greeting that occupies all of `frame`. Unknown flags are ignored.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the frame is not a valid greeting.
    pub fn decode(mut frame: &[u8]) -> Result<Self, WireError> {
        let [GREETING, flags] = read_array(&mut frame)? else { return Err(WireError::Kind) };
        let instance = u64::from_le_bytes(read_array(&mut frame)?);
        let addr = read_address(&mut frame)?;
        let source = read_address(&mut frame)?;
        let name = std::str::from_utf8(frame).map_err(|_| WireError::Malformed)?;
        check_name(name).map_err(|_| WireError::Malformed)?;

        Ok(Self {
            from: NodeId::new(name, instance),
            addr,
            lacks_udp: flags & LACKS_UDP != 0,
            source: (source.port() != 0).then_some(source),
            is_proxied: flags & PROXIED != 0,
            is_watch: flags & WATCH != 0,
        })
    }
}

fn flag_if(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}

/// Appends an IP address and port. An IPv4 address is written in its 16-byte, IPv6-mapped form.
fn write_address(addr: SocketAddr, out: &mut Vec<u8>) {
    let ip = match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    out.extend(ip.octets());
    out.extend(addr.port().to_le_bytes());
}

fn read_address(rest: &mut &[u8]) -> Result<SocketAddr, WireError> {
    let ip = Ipv6Addr::from(read_array::<16>(rest)?);
    let port = u16::from_le_bytes(read_array(rest)?);
    Ok(canonical(SocketAddr::from((ip, port))))
}

fn read_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], WireError> {
    super::take(rest, N)?.try_into().map_err(|_| WireError::Truncated)
}

/// One item on a packet stream. `P` holds the bytes of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Record<P> {
    /// A packet, with the same content as a datagram.
    Packet(P),
    /// Updates [`Greeting::lacks_udp`]. This record also keeps an idle stream open.
    Status {
        /// Whether the sender wants to receive its packets over the stream instead of UDP.
        lacks_udp: bool,
    },
    /// The sender's last record. If a stream ends without this record, the sender may have crashed.
    Goodbye,
}

impl Record<&[u8]> {
    /// Appends the record to `out`. Returns `false` if it is a packet that is empty or larger than any
    /// datagram.
    pub fn append_to(self, out: &mut Vec<u8>) -> bool {
        match self {
            Self::Packet(packet) => {
                let Ok(len @ 1..) = u16::try_from(packet.len()) else { return false };
                out.extend(len.to_le_bytes());
                out.extend_from_slice(packet);
            }
            Self::Status { lacks_udp } => out.extend([0, 0, flag_if(lacks_udp, LACKS_UDP)]),
            Self::Goodbye => out.extend([0, 0, GOODBYE]),
        }
        true
    }
}

impl Record<BytesMut> {
    /// Removes the first record from `input`. Returns `None` if the record is incomplete.
    pub fn split_from(input: &mut BytesMut) -> Option<Self> {
        let (prefix, rest) = input.split_first_chunk::<LENGTH_PREFIX>()?;
        let packet_len = usize::from(u16::from_le_bytes(*prefix));
        // A length of 0 is followed by one control byte.
        let content_len = packet_len.max(1);
        if rest.len() < content_len {
            return None;
        }

        input.advance(LENGTH_PREFIX);
        if packet_len > 0 {
            return Some(Self::Packet(input.split_to(packet_len)));
        }
        match input.get_u8() {
            GOODBYE => Some(Self::Goodbye),
            flags => Some(Self::Status { lacks_udp: flags & LACKS_UDP != 0 }),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn greeting(source: Option<&str>) -> Greeting {
        Greeting {
            source: source.map(addr),
            ..Greeting::new(NodeId::new("n1", 7), addr("10.0.0.1:7946"), true)
        }
    }

    #[test]
    fn greeting_has_a_fixed_encoding() {
        let greeting = Greeting { is_proxied: true, is_watch: true, ..greeting(Some("[fd00::2]:258")) };
        let expected = [
            &[0xFF, 7, 7, 0, 0, 0, 0, 0, 0, 0][..],
            &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF, 10, 0, 0, 1, 0x0A, 0x1F],
            &[0xFD, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 2, 1],
            b"n1",
        ]
        .concat();
        assert_eq!(greeting.encode(), expected);
        assert_eq!(Greeting::decode(&expected), Ok(greeting));
        for len in 0..expected.len() - 1 {
            assert!(Greeting::decode(&expected[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn damaged_greeting_is_rejected_or_decodes_to_a_valid_greeting() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..10_000 {
            let mut bytes = greeting(None).encode();
            let at = rng.random_range(0..bytes.len());
            bytes[at] = rng.random();
            if let Ok(decoded) = Greeting::decode(&bytes) {
                assert_eq!(Greeting::decode(&decoded.encode()), Ok(decoded));
            }
        }
    }

    #[test]
    fn proxy_is_distinguished_from_nat() {
        for (source, seen, is_proxied) in [
            (Some("10.0.0.1:40000"), "10.0.0.1:40000", false),
            // A host with two interfaces.
            (Some("10.1.0.1:40000"), "10.1.0.1:40000", false),
            // NAT that keeps the port, and NAT to the advertised address.
            (Some("10.0.0.1:40000"), "192.168.0.9:40000", false),
            (Some("172.17.0.2:40000"), "10.0.0.1:50000", false),
            // Istio's sidecar, and a proxy that preserves the IP address.
            (Some("10.0.0.1:40000"), "127.0.0.6:50000", true),
            (Some("10.0.0.1:40000"), "10.0.0.1:50000", true),
            (None, "10.0.0.1:50000", false),
            (None, "127.0.0.6:50000", true),
        ] {
            assert_eq!(greeting(source).passed_a_proxy(addr(seen)), is_proxied, "{source:?} seen as {seen}");
        }
    }

    #[test]
    fn records_are_split_correctly_from_chunks_of_any_size() {
        let (mut bytes, large) = (Vec::new(), vec![9; 65_535]);
        let status = Record::Status { lacks_udp: true };
        for record in [Record::Packet(&b"ab"[..]), status, Record::Packet(&large), Record::Goodbye] {
            assert!(record.append_to(&mut bytes));
        }
        assert_eq!(bytes[..9], [2, 0, b'a', b'b', 0, 0, 1, 0xFF, 0xFF]);
        assert!(!Record::Packet(&[][..]).append_to(&mut bytes));
        assert!(!Record::Packet(&vec![0; 65_536][..]).append_to(&mut bytes));
        for size in [1, 2, 3, 1000, 100_000] {
            let (mut input, mut records) = (BytesMut::new(), Vec::new());
            for chunk in bytes.chunks(size) {
                input.extend_from_slice(chunk);
                records.extend(std::iter::from_fn(|| Record::split_from(&mut input)));
            }
            let packet = |bytes: &[u8]| Record::Packet(BytesMut::from(bytes));
            let expected =
                [packet(b"ab"), Record::Status { lacks_udp: true }, packet(&large), Record::Goodbye];
            assert!(records == expected && input.is_empty(), "chunks of {size} bytes");
        }
    }
}
