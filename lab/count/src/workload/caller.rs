//! The process that makes the calls. Each operation checks its results, because a call that fails or stays in this
//! process would be cheap.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant};

use actix_memberlist::node_actor::SendTo;
use actix_memberlist::{
    AskError, Cluster, Json, MapOptions, Peer, PeerMessage, SendError, Until, handler_fn,
};
use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::{Keyed, Services};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use time::OffsetDateTime;
use tower_sessions_core::SessionStore;
use tower_sessions_core::session::{Id, Record};

use super::{
    BeginCounting, CART_LEN, CartLen, Change, Echo, EchoAddress, EndCounting, Invoice, LANES, Load, NAME,
    OpenSlots, Order, PAYLOAD, Ping, Purchase, RATE_LIMIT, Remaining, Stall, TIMEOUT, VISITS, Visits, node,
    rate_limiter,
};
use crate::operation::{CALLER, HANDLER, Operation};
use crate::{Error, preload};

/// The number of slots that the hosts of keyed actors divide among themselves.
const SLOTS: usize = 1024;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lets the work of the startup end, which would otherwise stall until the clocks jump.
const SETTLING_TIME: Duration = Duration::from_secs(1);

/// Makes the calls of `operation`, and returns when all processes have written their profiles.
pub(crate) async fn run(operation: Operation, seeds: Vec<SocketAddr>) -> Result<(), Error> {
    let node = node(operation, CALLER)?.seeds(seeds).start().await?;
    assert!(node.ready(Until::Members(operation.roles().len()), TIMEOUT).await?.is_met());
    let handler = node.peers().into_iter().find(|peer| peer.name() == HANDLER);
    let caller = Caller { operation, handler: handler.ok_or("the handler is not a member")?, node };

    match operation {
        Operation::Send | Operation::SendToFunction | Operation::SendConcurrent => {
            caller.send(Load(payload())).await
        }
        Operation::SendJson => caller.send(Order::sample()).await,
        Operation::SendEnums => caller.send(Invoice::sample()).await,
        Operation::SendStruct | Operation::SendEncrypted => caller.send_struct().await,
        Operation::SendRecipient => caller.send_through_recipient().await,
        Operation::SendTo => caller.send_through_node().await,
        Operation::Ask => caller.ask(&caller.handler, payload()).await,
        Operation::AskLoopback => caller.ask_loopback().await,
        Operation::AskAddress => caller.ask_address().await,
        Operation::AskThread => caller.ask_from_thread(),
        Operation::AskRefused => caller.ask_while_full().await,
        Operation::AskEncrypted => caller.ask(&caller.handler, binary_data(16 << 10)).await,
        Operation::Keyed => caller.ask_keyed().await,
        Operation::KeptState => caller.change_kept_state().await,
        Operation::KeyedRead | Operation::KeptRead => caller.read_state().await,
        Operation::Topic => caller.publish().await,
        Operation::MapRead => caller.read_map().await,
        Operation::MapWrite => caller.write_map().await,
        Operation::CellRead => caller.read_cell().await,
        Operation::SessionRead => caller.read_session().await,
        Operation::SessionChange => caller.change_session().await,
        Operation::SessionCreate => caller.create_session().await,
        Operation::RateLimit => caller.check_rate_limit().await,
    }
}

struct Caller {
    operation: Operation,
    node: Cluster,
    handler: Peer,
}

impl Caller {
    async fn send(&self, message: impl PeerMessage) -> Result<(), Error> {
        self.count(&mut [(); LANES], async |_, _| Ok(self.handler.send(&message)?.await?)).await
    }

    /// Clones the message, to be comparable with the next two calls, which take it by value.
    async fn send_struct(&self) -> Result<(), Error> {
        let purchase = Purchase::sample();
        self.count(&mut [(); LANES], async |_, _| {
            let sent = self.handler.send(&purchase.clone())?;
            Ok(sent.await?)
        })
        .await
    }

    async fn send_through_recipient(&self) -> Result<(), Error> {
        let recipient = self.handler.recipient::<Purchase>()?;
        let purchase = Purchase::sample();
        self.count(&mut [()], async |_, round| {
            if ends_batch(round) {
                recipient.send(purchase.clone()).await?;
            } else {
                recipient.do_send(purchase.clone());
            }
            Ok(())
        })
        .await
    }

    async fn send_through_node(&self) -> Result<(), Error> {
        let node = self.node.addr();
        let request = SendTo { to: self.handler.id().clone(), message: Purchase::sample() };
        self.count(&mut [()], async |_, round| {
            if ends_batch(round) {
                node.send(request.clone()).await??.await?;
            } else {
                node.do_send(request.clone());
            }
            Ok(())
        })
        .await
    }

    async fn ask(&self, peer: &Peer, bytes: Bytes) -> Result<(), Error> {
        let echo = Echo(bytes);
        self.count(&mut vec![(); self.operation.size().lanes], async |_, _| {
            let response = peer.ask(&echo, TIMEOUT).await?;
            ensure(response == echo.0, "the response differs from the request")
        })
        .await
    }

    async fn ask_loopback(&self) -> Result<(), Error> {
        let _handler = self.node.serve(handler_fn(async |Echo(bytes)| bytes))?;
        self.ask(&self.node.loopback(), payload()).await
    }

    async fn ask_address(&self) -> Result<(), Error> {
        let remote = self.node.resolve(&self.handler.ask(&EchoAddress, TIMEOUT).await?);
        let echo = Echo(payload());
        self.count(&mut [()], async |_, _| {
            let response = remote.ask(&echo, TIMEOUT).await?;
            ensure(response == echo.0, "the response differs from the request")
        })
        .await
    }

    /// A thread without an arbiter cannot take over the connection, so each call passes through the node's thread.
    fn ask_from_thread(&self) -> Result<(), Error> {
        let ask = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(self.ask(&self.handler, payload()))
        };
        let result =
            std::thread::scope(|scope| scope.spawn(|| ask().map_err(|error| error.to_string())).join());
        Ok(result.map_err(|_| "the calling thread has panicked")??)
    }

    async fn ask_while_full(&self) -> Result<(), Error> {
        let mut pending = Vec::new();
        loop {
            let mut request = Box::pin(self.handler.ask(&Stall, TIMEOUT));
            if request.as_mut().now_or_never().is_some() {
                break;
            }
            pending.push(request);
        }

        self.count(&mut [()], async |_, _| {
            let result = self.handler.ask(&Stall, TIMEOUT).now_or_never();
            ensure(matches!(result, Some(Err(AskError::Send(SendError::Full)))), "a request was not refused")
        })
        .await
    }

    async fn ask_keyed(&self) -> Result<(), Error> {
        let (actors, mut keys) = self.keys_of_handler().await?;
        let echo = Echo(payload());
        self.count(&mut keys, async |key, _| {
            let response = actors.at(key).ask(&echo, TIMEOUT).await?;
            ensure(response == echo.0, "the response differs from the request")
        })
        .await
    }

    async fn change_kept_state(&self) -> Result<(), Error> {
        let (actors, mut keys) = self.keys_of_handler().await?;
        let change = Change(payload());
        self.count(&mut keys, async |key, round| {
            let changes = actors.at(key).ask(&change, TIMEOUT).await?;
            ensure(changes == round, "a state has lost or repeated a change")
        })
        .await
    }

    async fn read_state(&self) -> Result<(), Error> {
        let (actors, mut keys) = self.keys_of_handler().await?;
        self.count(&mut keys, async |key, _| {
            ensure(actors.at(key).ask(&CartLen, TIMEOUT).await? == CART_LEN, "a state is incomplete")
        })
        .await
    }

    async fn publish(&self) -> Result<(), Error> {
        let topic = Services::start(&self.node).await?.topic::<Load>(NAME);
        let load = Load(payload());
        let is_delivered = async || Ok::<_, Error>(topic.publish(&load)?.await.reached.len() == 1);
        wait_for("the subscriber", async || Ok(is_delivered().await?.then_some(()))).await?;

        self.count(&mut [(); LANES], async |_, _| {
            ensure(is_delivered().await?, "a message reached no subscriber")
        })
        .await
    }

    async fn read_map(&self) -> Result<(), Error> {
        let map = self.node.shared_map_with::<String, Bytes>(NAME, MapOptions::new()).await?;
        for key in candidate_keys() {
            map.insert(key, payload())?;
        }

        let mut keys: Vec<_> = candidate_keys().take(LANES).collect();
        self.count(&mut keys, async |key, _| {
            ensure(map.get(key.as_str()).is_some_and(|value| value == PAYLOAD[..]), "a value is wrong")
        })
        .await
    }

    async fn write_map(&self) -> Result<(), Error> {
        let map = self.node.shared_map_with::<String, Bytes>(NAME, MapOptions::new()).await?;
        let value = payload();
        let mut keys: Vec<_> = candidate_keys().take(LANES).enumerate().collect();
        self.count(&mut keys, async |(lane, key), _| {
            end_burst_if(*lane == 0)?;
            map.insert(key.clone(), value.clone())?;
            ensure(map.flush(TIMEOUT).await.is_complete(), "a flush is incomplete")
        })
        .await
    }

    async fn read_cell(&self) -> Result<(), Error> {
        let cell = self.node.shared_cell_with(NAME, MapOptions::new()).await?;
        let purchases = vec![Purchase::sample(); 25];
        cell.set(Json(purchases.clone()))?;
        self.count(&mut [()], async |_, _| {
            ensure(
                cell.get().is_some_and(|Json(read)| read.len() == purchases.len()),
                "a value is incomplete",
            )
        })
        .await
    }

    async fn read_session(&self) -> Result<(), Error> {
        let (store, mut sessions) = self.create_sessions().await?;
        self.count(&mut sessions, async |session, _| {
            let loaded = store.load(&session.id).await?;
            ensure(
                loaded.is_some_and(|loaded| loaded.data.len() == session.data.len()),
                "a session is incomplete",
            )
        })
        .await
    }

    async fn change_session(&self) -> Result<(), Error> {
        let (store, mut sessions) = self.create_sessions().await?;
        let first = sessions[0].id;
        self.count(&mut sessions, async |session, round| {
            end_burst_if(session.id == first)?;
            *session.data.get_mut(VISITS).ok_or("a session is incomplete")? = round.into();
            Ok(store.save(session).await?)
        })
        .await?;

        let rounds = self.operation.size().rounds();
        for session in sessions {
            let visits = self.handler.ask(&Visits(session.id.0), TIMEOUT).await?;
            ensure(visits == Some(rounds), "the other replica lacks the last change of a session")?;
        }
        Ok(())
    }

    async fn create_session(&self) -> Result<(), Error> {
        let (store, sessions) = self.create_sessions().await?;
        let mut lanes: Vec<_> = sessions.into_iter().enumerate().collect();
        self.count(&mut lanes, async |(lane, session), _| {
            end_burst_if(*lane == 0)?;
            let previous = session.id;
            store.create(session).await?;
            ensure(session.id != previous, "a login has reused a session")
        })
        .await
    }

    async fn check_rate_limit(&self) -> Result<(), Error> {
        let limiter = rate_limiter(&Services::start(&self.node).await?)?;
        // At first, a new owner asks the previous owner even for its own keys.
        tokio::time::sleep(SETTLING_TIME).await;

        let mut keys = wait_for("both owners of the rate limiter", async || {
            let mut remote = Vec::new();
            for key in candidate_keys() {
                // Only the owner of a key decides without waiting.
                let mut check = pin!(limiter.check_cost(&key, 0));
                if check.as_mut().now_or_never().is_none() {
                    let _ = check.await;
                    remote.push(key.clone());
                }
            }
            let is_divided = (LANES..candidate_keys().count()).contains(&remote.len());
            Ok(is_divided.then(|| remote[..LANES].to_vec()))
        })
        .await?;

        // A fallback would count down from a share of the limit.
        let remaining_after = |round| u64::from(RATE_LIMIT) - round;
        self.count(&mut keys, async |key, round| {
            let decision = limiter.check(key).await;
            let is_exact = u64::from(decision.remaining) == remaining_after(round);
            ensure(decision.is_allowed && is_exact, "the owner of a key has not decided a check")
        })
        .await?;

        let rounds = self.operation.size().rounds();
        for key in keys {
            let remaining = self.handler.ask(&Remaining(key), TIMEOUT).await?.map(u64::from);
            ensure(remaining == Some(remaining_after(rounds)), "the handler has not counted every check")?;
        }
        Ok(())
    }

    /// Waits until all peers host keyed actors, and returns one key of the handler for each lane.
    async fn keys_of_handler(&self) -> Result<(Keyed, Vec<String>), Error> {
        let actors = Services::start(&self.node).await?.keys(NAME);
        let hosts = self.node.peers();
        wait_for("the hosts of the keyed actors", async || {
            let mut slots = 0;
            for host in &hosts {
                let is_known = candidate_keys().any(|key| actors.at(&key).node().as_ref() == Some(host.id()));
                match host.ask(&OpenSlots, TIMEOUT).await? {
                    Some(open @ 1..) if is_known => slots += open,
                    _ => return Ok(None),
                }
            }
            Ok((slots == SLOTS).then_some(()))
        })
        .await?;

        let is_on_handler = |key: &String| actors.at(key).node().as_ref() == Some(self.handler.id());
        let keys = candidate_keys().filter(is_on_handler).take(self.operation.size().lanes).collect();
        Ok((actors, keys))
    }

    async fn create_sessions(&self) -> Result<(ClusterSessionStore, Vec<Record>), Error> {
        let store = ClusterSessionStore::open(&self.node).await?;
        let mut sessions = Vec::new();
        for _ in 0..LANES {
            let data = [("user".to_owned(), str::from_utf8(&PAYLOAD)?.into()), (VISITS.to_owned(), 0.into())];
            let expiry_date = OffsetDateTime::now_utc() + time::Duration::HOUR;
            let mut session = Record { id: Id(0), data: data.into(), expiry_date };
            store.create(&mut session).await?;
            sessions.push(session);
        }
        Ok((store, sessions))
    }

    /// Warms up, and then counts the remaining rounds. `call` gets its lane and the number of the round, from 1.
    async fn count<L>(
        &self,
        lanes: &mut [L],
        call: impl AsyncFn(&mut L, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let size = self.operation.size();
        ensure(lanes.len() == size.lanes, "the handler owns too few keys")?;
        let mut peers = self.node.peers();
        peers.retain(|peer| self.operation.counted_roles().contains(&peer.name()));
        peers.sort_by(|left, right| left.name().cmp(right.name()));

        // Connecting may need timers, so the links must exist before the clocks stop.
        for peer in &peers {
            peer.ask(&Ping, TIMEOUT).await?;
        }
        tokio::time::sleep(SETTLING_TIME).await;
        preload::stop_clocks()?;

        // A thread joins the turns, and starts Callgrind's instrumentation, only when it has to wait.
        self.handler.ask(&Ping, TIMEOUT).await?;
        run_rounds(lanes, 1, size.warm_up_rounds, &call).await?;

        for peer in &peers {
            peer.ask(&BeginCounting, TIMEOUT).await??;
        }
        preload::dump_profile()?;
        // A profile without a clock read counts as invalid, and some calls read no clock.
        std::hint::black_box(Instant::now());
        run_rounds(lanes, size.warm_up_rounds + 1, size.rounds(), &call).await?;
        preload::dump_profile()?;

        for peer in &peers {
            let received = peer.ask(&EndCounting, TIMEOUT).await??;
            if self.operation.is_one_way() {
                ensure(
                    received.loads == size.counted_calls(),
                    "the handler has not handled every message once",
                )?;
            }
            // This shows that each change has reached the backup or the other replica.
            if self.operation.has_payload() {
                let has_payloads = received.bytes >= size.counted_calls() * PAYLOAD.len() as u64;
                ensure(has_payloads, &format!("the {} has not received every payload", peer.name()))?;
            }
        }
        Ok(())
    }
}

/// Each lane is one future for all rounds, so that the benchmark itself allocates nothing for a call.
async fn run_rounds<L>(
    lanes: &mut [L],
    first: u64,
    last: u64,
    call: &impl AsyncFn(&mut L, u64) -> Result<(), Error>,
) -> Result<(), Error> {
    let run_lane = async |lane: &mut L| {
        for round in first..=last {
            call(lane, round).await?;
        }
        Ok::<_, Error>(())
    };
    try_join_all(lanes.iter_mut().map(&run_lane)).await?;
    Ok(())
}

/// `do_send` never waits, so its lane awaits one message in each batch, which limits the messages in flight.
fn ends_batch(round: u64) -> bool {
    round.is_multiple_of(LANES as u64)
}

/// Advances the clocks by about the time that a round takes without Valgrind. If no time passed, the writes would
/// count as one burst, after which the shared map pauses.
fn end_burst_if(is_first_lane: bool) -> Result<(), Error> {
    if is_first_lane { preload::advance_clocks() } else { Ok(()) }
}

async fn wait_for<T>(what: &str, attempt: impl AsyncFn() -> Result<Option<T>, Error>) -> Result<T, Error> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Some(result) = attempt().await? {
            return Ok(result);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(format!("timed out after {TIMEOUT:?} while waiting for {what}").into())
}

fn candidate_keys() -> impl Iterator<Item = String> {
    (0..4 * LANES).map(|number| format!("user-{number:010}"))
}

fn payload() -> Bytes {
    Bytes::copy_from_slice(&PAYLOAD)
}

/// Returns bytes in which all values are equally frequent, as in a compressed file.
fn binary_data(len: usize) -> Bytes {
    let byte = |index: usize| (index.pow(2).wrapping_mul(0x9e37_79b9) >> 16) as u8;
    (0..len).map(byte).collect()
}

fn ensure(condition: bool, problem: &str) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(problem.into()) }
}
