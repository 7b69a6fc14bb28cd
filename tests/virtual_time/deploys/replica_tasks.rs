//! The calls for plain tokio run their work as part of a `TestCluster`'s replica.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Begin;

#[derive(Clone, Default)]
struct Steps(Arc<AtomicU32>);

impl Steps {
    async fn count_forever(self) {
        loop {
            sleep(ms(100)).await;
            self.0.fetch_add(1, Relaxed);
        }
    }

    async fn during(&self, phase: impl Future<Output = ()>) -> u32 {
        self.0.store(0, Relaxed);
        phase.await;
        self.0.load(Relaxed)
    }
}

impl Actor for Steps {
    type Context = Context<Self>;
}

impl Handler<Begin> for Steps {
    type Result = ();

    fn handle(&mut self, _: Begin, ctx: &mut Context<Self>) {
        ctx.spawn(self.clone().count_forever().into_actor(self));
    }
}

fn assert_follows_its_replica(app: impl AsyncFn(Services, Steps) + 'static) {
    TestCluster::run(1, async |cluster| {
        let steps = Steps::default();
        let counted = steps.clone();
        cluster
            .start(1, async move |node| app(Services::start(&node).await.unwrap(), counted.clone()).await)
            .await;
        assert_ne!(steps.during(cluster.run_for(secs(10))).await, 0);

        assert_eq!(steps.during(cluster.pause(0, ms(500))).await, 0, "paused");
        assert_eq!(steps.during(cluster.block(0, ms(500))).await, 0, "blocked");
        assert_ne!(steps.during(cluster.run_for(secs(1))).await, 0, "resumed");

        cluster.kill(0).await;
        assert_eq!(steps.during(cluster.run_for(secs(1))).await, 0, "killed");
    });
}

#[test]
fn handler_fn_pauses_and_ends_with_its_replica() {
    assert_follows_its_replica(async |_, steps| {
        handler_fn(async move |Begin| steps.clone().count_forever().await).do_send(Begin);
    });
}

#[test]
fn concurrent_handler_fn_pauses_and_ends_with_its_replica() {
    assert_follows_its_replica(async |_, steps| {
        concurrent_handler_fn(2, async move |Begin| steps.clone().count_forever().await).do_send(Begin);
    });
}

#[test]
fn keyed_actor_on_a_thread_pauses_and_ends_with_its_replica() {
    assert_follows_its_replica(async |services, steps| {
        let actors = services.keyed_on_threads(2, move |services| {
            let steps = steps.clone();
            services.keyed("steps", async move |_| Ok(steps.clone())).handles::<Begin>()
        });
        actors.unwrap().at("key").ask(&Begin, secs(30)).await.unwrap();
    });
}

#[test]
fn job_on_a_thread_pauses_and_ends_with_its_replica() {
    assert_follows_its_replica(async |services, steps| {
        let job = async move |_| steps.clone().count_forever().await;
        services.schedule("steps", Schedule::every(secs(1))).start_on_thread(job).await.unwrap().detach();
    });
}
