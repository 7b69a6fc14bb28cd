//! The ways to stop an actor, and their effects on its state.

use std::cell::Cell;

use actix_memberlist_services::{KeyedActor, KeyedContext};

use super::*;

thread_local! {
    static DATABASE_IS_DOWN: Cell<bool> = const { Cell::new(false) };
    static TEST_START: Cell<Option<Instant>> = const { Cell::new(None) };
    static FLUSHES_ONCE: Cell<bool> = const { Cell::new(false) };
    static NEVER_STOPS: Cell<bool> = const { Cell::new(false) };
    static CLOSINGS: Cell<u32> = const { Cell::new(0) };
}

/// Adds a bid, and then does what the variant says. The result is the number of bids.
#[derive(Clone, Copy, Debug, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
pub(super) enum Bid {
    Only,
    Stop,
    StopInFuture,
    StopInWait,
    ListenFor(Duration),
    CloseAt(Duration),
    Delete,
    DeleteInTimer,
}

/// Adds a bid after a delay.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
pub(super) struct SlowBid {
    pub(super) delay: Duration,
    pub(super) stops: bool,
}

#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
pub(super) struct Auction {
    bids: u32,
    /// The time since the start of the test.
    closes_at: Option<Duration>,
}

impl Auction {
    fn set_timer(&self, ctx: &mut Context<Self>) {
        let Some(due) = self.closes_at else { return };
        ctx.run_later(due.saturating_sub(TEST_START.get().unwrap().elapsed()), |auction, ctx| {
            CLOSINGS.set(CLOSINGS.get() + 1);
            auction.closes_at = None;
            auction.bids += 100;
            ctx.save_and_stop();
        });
    }
}

impl Actor for Auction {
    type Context = Context<Self>;

    fn stopping(&mut self, ctx: &mut Context<Self>) -> Running {
        if NEVER_STOPS.get() {
            return Running::Continue;
        }
        if !FLUSHES_ONCE.take() {
            return Running::Stop;
        }
        ctx.run_later(ms(100), |_, ctx| ctx.stop());
        Running::Continue
    }

    fn started(&mut self, ctx: &mut Context<Self>) {
        if DATABASE_IS_DOWN.get() {
            ctx.stop();
        }
        self.set_timer(ctx);
    }
}

impl StreamHandler<()> for Auction {
    fn handle(&mut self, (): (), _: &mut Context<Self>) {}
}

impl Handler<Bid> for Auction {
    type Result = u32;

    fn handle(&mut self, bid: Bid, ctx: &mut Context<Self>) -> u32 {
        self.bids += 1;
        let stop = fut::ready(()).map(|(), _: &mut Self, ctx| ctx.stop());
        match bid {
            Bid::Only => {}
            Bid::Stop => ctx.stop(),
            Bid::StopInFuture => _ = ctx.spawn(stop),
            Bid::StopInWait => ctx.wait(stop),
            Bid::ListenFor(time) => _ = ctx.add_stream(futures_util::stream::once(sleep(time))),
            Bid::CloseAt(due) => {
                self.closes_at = Some(due);
                self.set_timer(ctx);
            }
            Bid::Delete => ctx.delete_and_stop(),
            Bid::DeleteInTimer => _ = ctx.run_later(ms(10), |_, ctx| ctx.delete_and_stop()),
        }
        self.bids
    }
}

impl Handler<SlowBid> for Auction {
    type Result = ResponseActFuture<Self, u32>;

    fn handle(&mut self, SlowBid { delay, stops }: SlowBid, _: &mut Context<Self>) -> Self::Result {
        Box::pin(sleep(delay).into_actor(self).map(move |(), auction, ctx| {
            auction.bids += 1;
            if stops {
                ctx.stop();
            }
            auction.bids
        }))
    }
}

/// Stops the actor, and then adds a bid in an `AtomicResponse`, which stops it again.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct LastBid;

impl Handler<LastBid> for Auction {
    type Result = AtomicResponse<Self, ()>;

    fn handle(&mut self, _: LastBid, ctx: &mut Context<Self>) -> Self::Result {
        ctx.stop();
        AtomicResponse::new(Box::pin(fut::ready(()).map(|(), auction: &mut Self, ctx| {
            auction.bids += 1;
            ctx.stop();
        })))
    }
}

/// Starts a plain actor that calls `delete_and_stop`.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct RunChild;

impl Handler<RunChild> for Auction {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: RunChild, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async { _ = Self::default().start().send(Bid::Delete).await })
    }
}

type Options = fn(KeyedBuilder<Auction>) -> KeyedBuilder<Auction>;

const KEPT: Options = |auctions| auctions.keep_state().keep_for(HOUR * 24);

pub(super) fn auctions(options: Options) -> impl AsyncFn(Cluster) -> Keyed {
    async move |node| {
        let services = Services::start(&node).await.unwrap();
        let builder = services
            .keyed("auction", async |_| Ok(Auction::default()))
            .handles::<Bid>()
            .handles::<SlowBid>()
            .handles::<LastBid>()
            .handles::<RunChild>();
        let auctions = options(builder).start().unwrap();
        node.add_readiness_check(&auctions);
        auctions
    }
}

pub(super) fn lot(cluster: &TestCluster) -> KeyedActor {
    cluster.app::<Keyed>(0).at("lot")
}

pub(super) async fn bid(cluster: &TestCluster, bid: Bid) -> Result<u32, KeyedError> {
    lot(cluster).ask(&bid, secs(30)).await
}

pub(super) fn owner(cluster: &TestCluster) -> usize {
    let id = lot(cluster).node().unwrap();
    cluster.replicas().iter().position(|replica| replica.node().view().local().id == id).unwrap()
}

#[test]
fn failed_start_deletes_no_state() {
    let releases: [Options; 3] =
        [KeyedBuilder::keep_state, |auctions| auctions.keep_state().resume_after_move(), KEPT];
    for options in releases {
        TestCluster::run(1, async |cluster| {
            cluster.start(2, auctions(options)).await;
            assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

            DATABASE_IS_DOWN.set(true);
            cluster.deploy(&Deploy::default(), auctions(options)).await;
            assert!(matches!(bid(&cluster, Bid::Only).await, Err(KeyedError::Never(NotHandled::Start(_)))));

            DATABASE_IS_DOWN.set(false);
            assert_eq!(bid(&cluster, Bid::Only).await, Ok(2));
        });
    }
}

#[test]
fn change_before_a_stop_has_its_backup_when_the_response_arrives() {
    for (request, next) in
        [(Some(Bid::Stop), 3), (Some(Bid::StopInFuture), 3), (None, 3), (Some(Bid::Delete), 1)]
    {
        TestCluster::run(1, async |cluster| {
            cluster.start(3, auctions(KEPT)).await;
            assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

            let owner = owner(&cluster);
            let local = cluster.app::<Keyed>(owner).at("lot");
            let result = match request {
                Some(request) => local.ask(&request, secs(5)).await,
                None => local.ask(&SlowBid { delay: ms(10), stops: true }, secs(5)).await,
            };
            assert_eq!(result, Ok(2), "{request:?}");

            cluster.kill(owner).await;
            sleep(secs(1)).await;
            assert_eq!(bid(&cluster, Bid::Only).await, Ok(next), "{request:?}");
        });
    }
}

#[test]
fn end_of_a_stream_stops_only_the_actor_and_fails_no_request() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(KEPT)).await;
        for bids in 1..=20 {
            assert_eq!(bid(&cluster, Bid::ListenFor(ms(10))).await, Ok(bids));
            sleep(ms(10)).await;
        }
        sleep(secs(1)).await;
        assert_eq!(total(&cluster, |stats| stats.unsaved_stops as usize), 20);
    });
}

#[test]
fn change_that_a_stop_leaves_unsaved_is_not_acknowledged() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(KEPT)).await;
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

        let error = bid(&cluster, Bid::StopInWait).await.unwrap_err();
        assert!(error.is_outcome_unknown() && error.to_string().contains("save_and_stop"), "{error}");
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(2));
    });
}

#[test]
fn auction_closes_on_time_after_a_deploy_and_then_stays_stopped() {
    TestCluster::run(1, async |cluster| {
        TEST_START.set(Some(Instant::now()));
        let release = || auctions(|auctions| KEPT(auctions).resume_after_move());
        cluster.start(1, release()).await;
        assert_eq!(bid(&cluster, Bid::CloseAt(HOUR)).await, Ok(1));
        sleep(secs(11 * 60)).await;
        cluster.deploy(&Deploy::default(), release()).await;

        tokio::time::sleep_until(TEST_START.get().unwrap() + HOUR - secs(1)).await;
        assert_eq!(CLOSINGS.get(), 0);
        sleep(secs(30)).await;
        assert_eq!((CLOSINGS.get(), total(&cluster, |stats| stats.started as usize)), (1, 1));
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(102));
    });
}

#[test]
fn async_handler_does_not_keep_its_actor_running() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(|auctions| KEPT(auctions).idle(secs(10)))).await;
        for bids in 1..=2 {
            assert_eq!(lot(&cluster).ask(&SlowBid { delay: ms(10), stops: false }, secs(5)).await, Ok(bids));
            sleep(secs(11)).await;
        }
        assert_eq!(total(&cluster, |stats| stats.started as usize), 2);
    });
}

#[test]
fn deletion_stands_if_the_actor_delays_its_stop() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(KEPT)).await;
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

        FLUSHES_ONCE.set(true);
        assert_eq!(bid(&cluster, Bid::Delete).await, Ok(2));
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));
    });
}

#[test]
fn deletion_stands_if_the_actor_never_stops() {
    for deletion in [Bid::Delete, Bid::DeleteInTimer] {
        TestCluster::run(1, async |cluster| {
            cluster.start(2, auctions(KEPT)).await;
            NEVER_STOPS.set(true);
            assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

            assert_eq!(bid(&cluster, deletion).await, Ok(2));
            sleep(secs(1)).await;
            assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));
        });
    }
}

#[test]
fn unsaved_change_between_two_stops_is_not_acknowledged() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(KEPT)).await;
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

        FLUSHES_ONCE.set(true);
        assert!(lot(&cluster).ask(&LastBid, secs(5)).await.unwrap_err().is_outcome_unknown());
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(2));
    });
}

#[test]
fn child_actor_cannot_delete_the_state_of_its_parent() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(KEPT)).await;
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

        assert_eq!(lot(&cluster).ask(&RunChild, secs(5)).await, Ok(()));
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(2));
    });
}

#[test]
fn deletion_accepts_an_endless_timeout() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(KEPT)).await;
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));
        assert_eq!(lot(&cluster).delete_state(Duration::MAX).await, Ok(true));
    });
}

#[test]
fn deletion_that_has_stopped_a_busy_actor_outlasts_its_caller() {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, auctions(KEPT)).await;
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

        let busy = lot(&cluster).ask(&SlowBid { delay: secs(5), stops: false }, secs(10));
        let delete = async {
            sleep(secs(1)).await;
            lot(&cluster).delete_state(secs(1)).await
        };
        let (bids, deleted) = tokio::join!(busy, delete);
        assert_eq!((bids, deleted.unwrap_err().is_outcome_unknown()), (Ok(2), true));
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));
    });
}
