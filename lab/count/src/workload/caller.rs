//! The process that makes the calls. Each operation checks its results, because a call that fails or stays in this
//! process would be cheap.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, Peer, PeerMessage, Until};
use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::{Keyed, Services};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use time::OffsetDateTime;
use tower_sessions_core::SessionStore;
use tower_sessions_core::session::{Id, Record};

use super::{
    BeginCounting, COUNTED_CALLS, Change, Echo, EndCounting, LANES, Load, NAME, OpenSlots, Order, PAYLOAD,
    Ping, RATE_LIMIT, ROUNDS, Remaining, TIMEOUT, VISITS, Visits, WARM_UP_ROUNDS, node, rate_limiter,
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
    let node = node(CALLER).seeds(seeds).start().await?;
    node.ready(Until::Members(operation.roles().len()), TIMEOUT).await?;
    let handler = node.peers().into_iter().find(|peer| peer.name() == HANDLER);
    let caller = Caller { operation, handler: handler.ok_or("the handler is not a member")?, node };

    match operation {
        Operation::Send | Operation::SendToFunction => caller.send(Load(payload())).await,
        Operation::SendJson => caller.send(Order::sample()).await,
        Operation::Ask => caller.ask().await,
        Operation::Keyed => caller.ask_keyed().await,
        Operation::KeptState => caller.change_kept_state().await,
        Operation::Topic => caller.publish().await,
        Operation::SessionRead => caller.read_session().await,
        Operation::SessionChange => caller.change_session().await,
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

    async fn ask(&self) -> Result<(), Error> {
        let echo = Echo(payload());
        self.count(&mut [(); LANES], async |_, _| {
            let response = self.handler.ask(&echo, TIMEOUT).await?;
            ensure(response == echo.0, "the response differs from the request")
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
            // A round takes about this long without Valgrind. If no time passed, the writes would count as one
            // burst, after which the shared map pauses.
            if session.id == first {
                preload::advance_clocks()?;
            }
            *session.data.get_mut(VISITS).ok_or("a session is incomplete")? = round.into();
            Ok(store.save(session).await?)
        })
        .await?;

        for session in sessions {
            let visits = self.handler.ask(&Visits(session.id.0), TIMEOUT).await?;
            ensure(visits == Some(ROUNDS), "the other replica lacks the last change of a session")?;
        }
        Ok(())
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

        for key in keys {
            let remaining = self.handler.ask(&Remaining(key), TIMEOUT).await?.map(u64::from);
            ensure(remaining == Some(remaining_after(ROUNDS)), "the handler has not counted every check")?;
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
        let keys = candidate_keys().filter(is_on_handler).take(LANES).collect();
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
        ensure(lanes.len() == LANES, "the handler owns too few keys")?;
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
        run_rounds(lanes, 1, WARM_UP_ROUNDS, &call).await?;

        for peer in &peers {
            peer.ask(&BeginCounting, TIMEOUT).await??;
        }
        preload::dump_profile()?;
        run_rounds(lanes, WARM_UP_ROUNDS + 1, ROUNDS, &call).await?;
        preload::dump_profile()?;

        for peer in &peers {
            let received = peer.ask(&EndCounting, TIMEOUT).await??;
            if self.operation.is_one_way() {
                ensure(received.loads == COUNTED_CALLS, "the handler has not handled every message once")?;
            }
            // This shows that each change has reached the backup or the other replica. A check has no payload.
            if self.operation != Operation::RateLimit {
                let has_payloads = received.bytes >= COUNTED_CALLS * PAYLOAD.len() as u64;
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

fn ensure(condition: bool, problem: &str) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(problem.into()) }
}
