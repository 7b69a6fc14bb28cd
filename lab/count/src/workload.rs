//! The size of the workload, and the settings and messages that its processes share.

use std::time::Duration;

use actix::Message;
use actix_memberlist::{Address, Cluster, ClusterBuilder, Config, Key, PeerMessage};
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::RateLimiter;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::operation::Operation;

pub(crate) mod caller;
pub(crate) mod server;

/// The number of calls in flight in most operations.
pub(crate) const LANES: usize = 64;

const PAYLOAD: [u8; 64] = [b'x'; 64];

/// The number of purchases in a large state, which has 100 KB of JSON.
const CART_LEN: usize = 500;

/// The timeout of each call, and of each step of the startup.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the keyed actors, the topic, the shared value and the rate limiter.
const NAME: &str = "count";

/// No key reaches this limit, because the caller remembers a refusal and then sends nothing.
const RATE_LIMIT: u32 = 1_000_000;

/// The field of a session that each change increments.
const VISITS: &str = "visits";

/// The number of calls of an operation.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    /// The number of calls in flight. Each lane has its own key or session, and makes one call in each round.
    pub(crate) lanes: usize,
    pub(crate) warm_up_rounds: u64,
    pub(crate) counted_rounds: u64,
}

impl Size {
    pub(crate) fn counted_calls(self) -> u64 {
        self.counted_rounds * self.lanes as u64
    }

    fn rounds(self) -> u64 {
        self.warm_up_rounds + self.counted_rounds
    }
}

fn node(operation: Operation, role: &str) -> Result<ClusterBuilder, Error> {
    // A process starts slowly under Valgrind, and must not be declared dead for that.
    let config = Config { frozen_host_limit: Some(TIMEOUT), ..Config::lan() };
    let builder = Cluster::builder(role).config(config).bind_addr("127.0.0.1:0");
    Ok(if operation.is_encrypted() { builder.key(Key::from_bytes(&[7; 32])?) } else { builder })
}

fn rate_limiter(services: &Services) -> Result<RateLimiter, Error> {
    // With this period, no allowance returns during a run.
    let period = Duration::from_secs(5 * 365 * 24 * 3600);
    Ok(services.rate_limiter(NAME, RATE_LIMIT, period).timeout(TIMEOUT).start()?)
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Load(Bytes);

#[derive(Message, PeerMessage, Serialize, Deserialize, PartialEq)]
#[rtype(result = "()")]
#[peer_message(json)]
struct Order {
    id: u64,
    customer: String,
    quantity: u32,
    price: f64,
    is_gift: bool,
}

impl Order {
    /// Returns an order of 89 bytes of JSON.
    fn sample() -> Self {
        Self {
            id: 4_815_162_342,
            customer: "user-0000012345".into(),
            quantity: 3,
            price: 19.99,
            is_gift: false,
        }
    }
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
struct Echo(Bytes);

/// A message as applications declare it, with an enum, an option and a list.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize, PartialEq)]
#[rtype(result = "()")]
#[peer_message(json)]
struct Purchase {
    id: u64,
    customer: String,
    email: String,
    status: Status,
    quantity: u32,
    price: f64,
    is_gift: bool,
    coupon: Option<String>,
    created_at: u64,
    tags: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize, PartialEq)]
enum Status {
    Open,
    Paid,
}

impl Purchase {
    /// Returns a purchase of about 200 bytes of JSON.
    fn sample() -> Self {
        Self {
            id: 4_815_162_342,
            customer: "user-0000012345".into(),
            email: "ann.lee@example.com".into(),
            status: Status::Paid,
            quantity: 3,
            price: 19.99,
            is_gift: false,
            coupon: None,
            created_at: 1_799_446_992_123,
            tags: vec!["web".into(), "eu".into()],
        }
    }
}

/// A bincode message with twelve enum values.
#[derive(Message, PeerMessage, Serialize, Deserialize, PartialEq)]
#[rtype(result = "()")]
struct Invoice {
    id: u64,
    status: Status,
    payment: Result<u32, String>,
    lines: [(u32, Status); 10],
}

impl Invoice {
    fn sample() -> Self {
        let line = |index| (1999, if index % 2 == 0 { Status::Open } else { Status::Paid });
        Self { id: 4_815_162_342, status: Status::Paid, payment: Ok(7), lines: std::array::from_fn(line) }
    }
}

/// A request that never gets a response.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Stall;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Address<Echo>")]
struct EchoAddress;

/// Returns the number of purchases in a state, and changes nothing.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "usize")]
struct CartLen;

/// Replaces the bytes in a kept state, and returns the number of changes so far.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Change(Bytes);

/// Returns the number of slots that a host of keyed actors serves, once the host is ready.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<usize>")]
struct OpenSlots;

/// Returns the visits of a session, according to the receiver's copy.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<u64>")]
struct Visits(i128);

/// Returns the remaining requests of a key, if the receiver owns that key.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<u32>")]
struct Remaining(String);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Ping;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<(), String>")]
struct BeginCounting;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<Received, String>")]
struct EndCounting;

/// The calls that a process has received while it was counted.
#[derive(Serialize, Deserialize)]
struct Received {
    /// The number of one-way messages that were complete.
    loads: u64,
    bytes: u64,
}
