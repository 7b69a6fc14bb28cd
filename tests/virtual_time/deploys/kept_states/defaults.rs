//! The shortest program that keeps state, which sets no option.

use std::cell::Cell;
use std::time::SystemTime;

use actix_memberlist::GracefulShutdown;
use actix_memberlist_services::KeyedContext;
use memberlist_tests::campaign::spawn;
use memberlist_tests::cluster_test;

use super::*;

const DAY: Duration = secs(86_400);

thread_local! {
    static STARTS: Cell<usize> = const { Cell::new(0) };
    static RINGS: Cell<usize> = const { Cell::new(0) };
}

/// The result is whether the alarm is set.
#[derive(Clone, Copy, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
enum Press {
    Check,
    Set(Duration),
    /// Sets the timer only after an `await`, which does not change the state again.
    SetAfterAwait(Duration),
    Finish,
}

struct Alarm {
    node: Cluster,
    due: Option<SystemTime>,
}

impl Alarm {
    fn set_timer(&self, ctx: &mut Context<Self>) {
        let Some(due) = self.due else { return };
        ctx.run_later(due.duration_since(self.node.now()).unwrap_or_default(), |alarm, _| {
            alarm.due = None;
            RINGS.set(RINGS.get() + 1);
        });
    }
}

impl Actor for Alarm {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        STARTS.set(STARTS.get() + 1);
        self.set_timer(ctx);
    }
}

impl Handler<Press> for Alarm {
    type Result = ActorResponse<Self, bool>;

    fn handle(&mut self, press: Press, ctx: &mut Context<Self>) -> Self::Result {
        match press {
            Press::Check => {}
            Press::Set(delay) => {
                self.due = Some(self.node.now() + delay);
                self.set_timer(ctx);
            }
            Press::SetAfterAwait(delay) => {
                self.due = Some(self.node.now() + delay);
                return ActorResponse::r#async(sleep(ms(10)).into_actor(self).map(|(), alarm, ctx| {
                    alarm.set_timer(ctx);
                    true
                }));
            }
            Press::Finish => ctx.save_and_stop(),
        }
        ActorResponse::reply(self.due.is_some())
    }
}

async fn alarms(node: Cluster) -> Keyed {
    let services = Services::start(&node).await.unwrap();
    services
        .keyed("alarm", async move |_| Ok(Alarm { node: node.clone(), due: None }))
        .handles::<Press>()
        .keep_state_with(|alarm| alarm.due, |alarm, due| alarm.due = due)
        .start()
        .unwrap()
}

async fn press_all(cluster: &TestCluster, prefix: &str, press: Press) -> Vec<bool> {
    let alarms = cluster.app::<Keyed>(0);
    let presses = (0..KEYS).map(|key| alarms.at(&format!("{prefix}-{key}")).ask(&press, secs(30)));
    join_all(presses).await.into_iter().map(Result::unwrap).collect()
}

/// Lets time pass on the only replica, without simulating each of its ticks.
async fn skip(time: Duration) {
    tokio::time::advance(time).await;
    sleep(secs(5)).await;
}

#[cluster_test]
async fn state_outlasts_a_year_without_requests_and_a_deploy(cluster: TestCluster) {
    start_counted(&cluster, 1, app(&None)).await;
    sleep(secs(660)).await;
    skip(365 * DAY).await;
    cluster.rolling_deploy(app(&None)).await;
    assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);

    all(&cluster, 0, Step::Stop).await;
    assert_eq!(all(&cluster, 0, READ).await, [0; KEYS]);
}

#[test]
fn timers_fire_once_after_a_deploy_and_a_crash() {
    for press in [Press::Set(secs(900)), Press::SetAfterAwait(secs(900))] {
        for has_deploy in [true, false] {
            RINGS.set(0);
            TestCluster::run(1, async |cluster| {
                cluster.start(3, alarms).await;
                press_all(&cluster, "set", press).await;
                if has_deploy {
                    cluster.rolling_deploy(alarms).await;
                }
                cluster.kill(1).await;
                sleep(secs(901)).await;
                assert_eq!(RINGS.get(), KEYS);
            });
        }
    }
}

#[cluster_test]
async fn move_restarts_only_the_actors_that_may_have_timers(cluster: TestCluster) {
    cluster.start(1, alarms).await;
    press_all(&cluster, "idle", Press::Check).await;
    press_all(&cluster, "pending", Press::Set(DAY)).await;
    press_all(&cluster, "rung", Press::Set(ms(1))).await;
    press_all(&cluster, "finished", Press::Set(DAY)).await;
    press_all(&cluster, "finished", Press::Finish).await;

    // Only a restart shows that an actor's timer has fired.
    for restarts in [2 * KEYS, KEYS] {
        STARTS.set(0);
        cluster.rolling_deploy(alarms).await;
        sleep(secs(10)).await;
        assert_eq!(STARTS.get(), restarts);
    }
}

#[cluster_test]
async fn actor_with_a_timer_runs_for_30_days_across_deploys_and_its_state_stays(cluster: TestCluster) {
    RINGS.set(0);
    cluster.start(1, alarms).await;
    press_all(&cluster, "early", Press::Set(30 * DAY - HOUR)).await;
    press_all(&cluster, "late", Press::Set(30 * DAY + HOUR)).await;
    skip(20 * DAY).await;
    cluster.rolling_deploy(alarms).await;
    sleep(secs(5)).await;
    skip(10 * DAY - 2 * HOUR).await;
    sleep(4 * HOUR).await;
    assert_eq!(RINGS.get(), KEYS);

    STARTS.set(0);
    cluster.rolling_deploy(alarms).await;
    sleep(secs(5)).await;
    assert_eq!(STARTS.get(), 0);
    assert_eq!(press_all(&cluster, "late", Press::Check).await, [true; KEYS]);
}

#[cluster_test]
async fn release_that_cannot_read_the_states_replaces_no_replica(cluster: TestCluster) {
    start_counted(&cluster, 3, app(&None)).await;
    let unreadable = async |node: Cluster| {
        // The server already runs while the services start.
        let shutdown = GracefulShutdown::on_signal(&node).unwrap();
        spawn(async move {
            let server = futures_util::FutureExt::map(shutdown.stop_serving(), Ok);
            let _ = shutdown.run(server).await;
        });
        app_with(&None, |counters| counters.keep_state_with(|_| String::new(), |_, _| {}))(node).await
    };

    let is_ready = tokio::time::timeout(secs(60), cluster.start(1, unreadable)).await.is_ok();
    assert!(!is_ready);
    assert_eq!(cluster.node(3).readiness().to_string(), "waiting for the keyed actors \"counter\"");
    assert_eq!(all(&cluster, 0, Step::Add(1)).await, [2; KEYS]);
}
