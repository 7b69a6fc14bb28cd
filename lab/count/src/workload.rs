//! The size of the workload, and the settings and messages that its processes share.

use std::time::Duration;

use actix::Message;
use actix_memberlist::{Cluster, ClusterBuilder, Config, PeerMessage};
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::RateLimiter;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Error;

pub(crate) mod caller;
pub(crate) mod server;

/// The number of calls in flight. Each of these lanes has its own key or session, and makes one call in each round.
const LANES: usize = 64;

const PAYLOAD: [u8; 64] = [b'x'; 64];

/// Enough rounds to fill a topic's buffer of 4,096 recent messages.
const WARM_UP_ROUNDS: u64 = 80;
const COUNTED_ROUNDS: u64 = 64;
const ROUNDS: u64 = WARM_UP_ROUNDS + COUNTED_ROUNDS;

pub(crate) const COUNTED_CALLS: u64 = COUNTED_ROUNDS * LANES as u64;

/// The timeout of each call, and of each step of the startup.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the keyed actors, the topic and the rate limiter.
const NAME: &str = "count";

/// No key reaches this limit, because the caller remembers a refusal and then sends nothing.
const RATE_LIMIT: u32 = 1_000_000;

/// The field of a session that each change increments.
const VISITS: &str = "visits";

fn node(role: &str) -> ClusterBuilder {
    // A process starts slowly under Valgrind, and must not be declared dead for that.
    let config = Config { frozen_host_limit: Some(TIMEOUT), ..Config::lan() };
    Cluster::builder(role).config(config).bind_addr("127.0.0.1:0")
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
