//! Timers with effects, during pauses and deploys.

use std::cell::RefCell;
use std::time::SystemTime;

use memberlist_tests::campaign::spawn;
use memberlist_tests::faults::lose_hosts;

use super::*;

thread_local! {
    /// The keys whose timers have fired, and the keys whose mails were sent.
    static FIRED: RefCell<Vec<usize>> = RefCell::default();
    static SENT: RefCell<Vec<usize>> = RefCell::default();
}

/// Sets the reminder, or cancels it.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Remind(Option<Duration>);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Listen(Duration);

/// Suspends the context, after which actix polls the actor's timer before its other futures.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Reload;

struct Reminder {
    node: Cluster,
    key: usize,
    due: Option<SystemTime>,
    timer: Option<SpawnHandle>,
}

impl Reminder {
    fn set_timer(&mut self, ctx: &mut Context<Self>) {
        if let Some(timer) = self.timer.take() {
            ctx.cancel_future(timer);
        }
        let Some(due) = self.due else { return };

        let key = self.key;
        let delay = due.duration_since(self.node.now()).unwrap_or_default();
        let mail = async move {
            sleep(delay).await;
            FIRED.with_borrow_mut(|fired| fired.push(key));
            sleep(ms(500)).await;
            SENT.with_borrow_mut(|sent| sent.push(key));
        };
        self.timer = Some(ctx.spawn(mail.into_actor(self).map(|(), reminder, _| reminder.due = None)));
    }
}

impl Actor for Reminder {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.set_timer(ctx);
    }
}

impl Handler<Remind> for Reminder {
    type Result = ();

    fn handle(&mut self, Remind(delay): Remind, ctx: &mut Context<Self>) {
        self.due = delay.map(|delay| self.node.now() + delay);
        self.set_timer(ctx);
    }
}

impl Handler<Listen> for Reminder {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, Listen(time): Listen, _: &mut Context<Self>) -> Self::Result {
        Box::pin(sleep(time))
    }
}

impl Handler<Reload> for Reminder {
    type Result = ();

    fn handle(&mut self, _: Reload, ctx: &mut Context<Self>) {
        ctx.wait(fut::ready(()));
    }
}

fn reminders(interval: Option<Duration>) -> impl AsyncFn(Cluster) -> Keyed {
    async move |node| {
        let services = Services::start(&node).await.unwrap();
        let start = async move |key: ActorKey| {
            Ok(Reminder { node: node.clone(), key: key.parse()?, due: None, timer: None })
        };
        let mut builder = services
            .keyed("reminder", start)
            .handles::<Remind>()
            .handles::<Listen>()
            .handles::<Reload>()
            .keep_state_with(|reminder| reminder.due, |reminder, due| reminder.due = due)
            .keep_for(HOUR)
            .resume_after_move();
        if let Some(interval) = interval {
            builder = builder.back_up_every(interval);
        }
        builder.with_readiness_check().start().unwrap()
    }
}

fn ask_all<M: PeerMessage<Result = ()> + Sync>(
    cluster: &TestCluster,
    msg: &M,
) -> impl Future<Output = Vec<Result<(), KeyedError>>> + use<M> {
    let reminders = cluster.app::<Keyed>(0);
    let requests: Vec<_> = (0..KEYS).map(|key| reminders.at(&key.to_string()).ask(msg, secs(60))).collect();
    join_all(requests)
}

async fn remind_all(cluster: &TestCluster, delay: Option<Duration>) {
    assert_eq!(ask_all(cluster, &Remind(delay)).await, vec![Ok(()); KEYS]);
}

/// Pauses replica 2 for 20 s. During the pause, all reminders are cancelled, and `new` replicas start.
fn assert_no_timer_fires(interval: Option<Duration>, new: usize, before: impl AsyncFnOnce(&TestCluster)) {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, reminders(interval)).await;
        remind_all(&cluster, Some(secs(19))).await;
        before(&cluster).await;
        sleep(secs(2)).await;

        let cancel = async {
            sleep(secs(10)).await;
            remind_all(&cluster, None).await;
            cluster.start(new, reminders(interval)).await;
        };
        tokio::join!(cluster.pause(2, secs(20)), cancel);
        sleep(secs(40)).await;
        assert_eq!(FIRED.take(), [0; 0], "{interval:?}, {new} new replicas");
    });
}

/// Such a timer can still fire if `stopping` delays the stop, or if an actor with `back_up_every` has run since its
/// last save.
#[test]
fn paused_replica_fires_no_timer_that_the_next_owner_has_cancelled() {
    for interval in [None, Some(secs(1))] {
        for new in [0, 1] {
            assert_no_timer_fires(interval, new, async |_| {});
            assert_no_timer_fires(interval, new, async |cluster| {
                _ = spawn(ask_all(cluster, &Listen(secs(40))))
            });
            assert_no_timer_fires(interval, new, async |cluster| _ = ask_all(cluster, &Reload).await);
        }
    }
}

#[test]
fn replica_that_is_paused_during_a_move_fires_no_cancelled_timer() {
    assert_no_timer_fires(None, 0, async |cluster| {
        spawn(ask_all(cluster, &Listen(secs(29))));
        sleep(ms(100)).await;
        cluster.drain(2).await;
    });
}

#[test]
fn pause_without_a_failover_loses_no_timer_and_no_request() {
    // Nothing is saved during the longer interval, so only the actors know the reminders.
    for interval in [None, Some(HOUR)] {
        TestCluster::run(1, async |cluster| {
            cluster.start(3, reminders(interval)).await;
            remind_all(&cluster, Some(secs(10))).await;
            let listeners = spawn(ask_all(&cluster, &Listen(secs(10))));
            sleep(secs(1)).await;

            join_all((0..3).map(|replica| cluster.pause(replica, secs(15)))).await;
            sleep(secs(15)).await;
            assert_eq!(listeners.await.unwrap(), vec![Ok(()); KEYS]);
            assert_eq!((SENT.take().len(), counted_losses(&cluster)), (KEYS, 0));
        });
    }
}

#[test]
fn loss_of_the_only_peer_interrupts_no_request_on_the_survivor() {
    for delay in 0..6 {
        TestCluster::run(1, async |cluster| {
            cluster.start(1, reminders(None)).await;
            let listeners = spawn(ask_all(&cluster, &Listen(secs(20))));
            cluster.start(1, reminders(None)).await;
            sleep(secs(2)).await;

            lose_hosts(&cluster, &[cluster.replica(1)]).await;
            sleep(secs(delay)).await;
            cluster.start(1, reminders(None)).await;
            assert_eq!(listeners.await.unwrap(), vec![Ok(()); KEYS], "replaced after {delay} s");
        });
    }
}

#[test]
fn deploy_loses_no_effect_if_the_due_time_is_cleared_afterwards() {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, reminders(None)).await;
        for key in 0..KEYS {
            let reminder = cluster.app::<Keyed>(0).at(&key.to_string());
            reminder.ask(&Remind(Some(ms(100) * key as u32)), secs(5)).await.unwrap();
        }
        cluster.rolling_deploy(reminders(None)).await;
        sleep(secs(15)).await;

        assert!(FIRED.take().len() > KEYS, "no move has cancelled a mail");
        let mut sent = SENT.take();
        sent.sort_unstable();
        assert_eq!(sent, Vec::from_iter(0..KEYS));
    });
}
