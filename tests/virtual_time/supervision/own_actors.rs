//! The application's own actors and singletons during an outage of their database.

mod shop;

use std::cell::{Cell, RefCell};

use actix::prelude::*;
use actix_memberlist::supervisor::{Child, RestartPolicy, Supervisor};
use actix_memberlist::{Cluster, Config, Subscription};
use actix_memberlist_services::Services;
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{World, ms, paused, secs};
use tokio::time::{sleep, timeout};

use self::shop::{Import, Order};

/// Saving this number always panics.
const POISON: u64 = 100;

thread_local! {
    static IS_DOWN: Cell<bool> = const { Cell::new(false) };
    static SAVED: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
}

fn save(number: u64) {
    assert!(!IS_DOWN.get() && number != POISON, "the database has failed");
    SAVED.with_borrow_mut(|saved| saved.push(number));
}

async fn cluster(size: usize) -> (World, Vec<Services>) {
    IS_DOWN.set(false);
    SAVED.take();
    let world = World::cluster(1, Config::lan(), size).await;
    let services = join_all(world.nodes.iter().map(async |node| Services::start(node).await.unwrap())).await;
    (world, services)
}

/// Counts its orders, and registers its handler again in each instance.
struct Counter {
    node: Cluster,
    count: usize,
    serving: Option<Subscription>,
}

impl Counter {
    fn supervised(supervisor: &Supervisor, node: &Cluster) -> Addr<Self> {
        let node = node.clone();
        supervisor.supervise("counter", 16, move || Self { node: node.clone(), count: 0, serving: None })
    }
}

impl Actor for Counter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.serving = self.node.serve(ctx.address().recipient()).ok();
    }
}

impl Supervised for Counter {}

impl Child for Counter {}

impl Handler<Order> for Counter {
    type Result = usize;

    fn handle(&mut self, Order(number): Order, ctx: &mut Context<Self>) -> usize {
        save(number);
        ctx.wait(sleep(ms(1)).into_actor(self));
        self.count += 1;
        self.count
    }
}

#[test]
fn manual_shows_the_tested_actor() {
    let (_, code) = include_str!("own_actors/shop.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../../docs/reference/from-actors.md").contains(code));
}

#[test]
fn actor_of_the_manual_recovers_from_an_outage_of_a_minute() {
    paused(async {
        let (world, services) = cluster(5).await;
        let supervisor = shop::start(&world.nodes[0], &services[0], save).unwrap();
        let sibling = Counter::supervised(&supervisor, &world.nodes[0]);
        assert_eq!(sibling.send(Order(0)).await, Ok(1));
        sleep(secs(5)).await;
        let shop = services[1].find::<Order>("shop").unwrap();
        let imports = services[1].topic("imports");

        IS_DOWN.set(true);
        drop(imports.publish(&Import(0)).unwrap());
        for _ in 0..600 {
            let response = shop.ask_wait(&Order(0), secs(2)).await.unwrap();
            spawn(async { _ = response.await });
            sleep(ms(100)).await;
        }
        IS_DOWN.set(false);
        assert_eq!(shop.ask(&Order(0), secs(3)).await, Ok(5));
        assert_eq!(sibling.send(Order(0)).await, Ok(2), "the sibling should keep its state");

        SAVED.take();
        imports.publish(&Import(7)).unwrap().await;
        world.nodes[4].leave(secs(5)).await.unwrap();
        sleep(secs(5)).await;
        assert_eq!(SAVED.take(), [7]);
        assert_eq!(shop.ask(&Order(0), secs(1)).await, Ok(4));
    });
}

#[test]
fn panic_during_a_backlog_loses_only_its_own_message() {
    paused(async {
        let (world, services) = cluster(2).await;
        let supervisor = shop::start(&world.nodes[0], &services[0], save).unwrap();
        let _counter = Counter::supervised(&supervisor, &world.nodes[0]);
        sleep(secs(5)).await;
        let shop = services[1].find("shop").unwrap();
        let imports = services[1].topic("imports");

        let routes: [&dyn Fn(u64); 3] = [
            &|number| drop(world.peer(1, 0).send(&Order(number)).unwrap()),
            &|number| drop(shop.send(&Order(number)).unwrap()),
            &|number| drop(imports.publish(&Import(number)).unwrap()),
        ];
        let expected: Vec<_> = (0..500).filter(|number| *number != POISON).collect();
        for (route, send) in routes.iter().enumerate() {
            (0..500).for_each(send);
            sleep(secs(5)).await;
            assert_eq!(SAVED.take(), expected, "route {route}");
        }
    });
}

#[test]
fn supervisor_logs_that_it_gives_up() {
    for policy in [RestartPolicy::escalating(), RestartPolicy::never()] {
        Log::of(async |log| {
            let (world, _) = cluster(2).await;
            let supervisor = Supervisor::start(policy, |_| {});
            let counter = Counter::supervised(&supervisor, &world.nodes[0]);
            for _ in 0..200 {
                counter.do_send(Order(POISON));
            }
            timeout(secs(60), supervisor.ended()).await.unwrap();

            let [line] = &log.with("supervisor has given up")[..] else { panic!("{:?}", log.lines()) };
            assert!(line.fields.contains("counter") && line.fields.contains("the database has failed"));
        });
    }
}

#[test]
fn each_replica_logs_that_its_singleton_has_returned() {
    Log::of(async |log| {
        let (_world, services) = cluster(3).await;
        let jobs =
            services.iter().map(|services| services.while_claimed("outbox", async || Ok::<_, &str>(7)));
        assert!(join_all(jobs).await.into_iter().all(|result| result.unwrap() == Ok(7)));

        let lines = log.with("singleton job has returned");
        assert_eq!(lines.iter().filter(|line| line.fields.contains("outbox")).count(), 3);
    });
}
