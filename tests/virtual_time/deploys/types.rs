//! Releases that change the types of states, results and messages.

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{AskError, Cause, Cluster, NotSent, PeerMessage};
use actix_memberlist_services::{Keyed, KeyedBuilder, KeyedError, NotHandled, Services, ServicesError};
use memberlist_tests::{cluster_test, secs};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::worker::{Task, Worker, app, ask_all, with_log, workers};

macro_rules! message {
    ($name:ident $fields:tt as $kind:literal -> $result:literal) => {
        #[derive(Message, PeerMessage, Serialize, Deserialize)]
        #[rtype(result = $result)]
        #[peer_message(kind = $kind)]
        struct $name $fields
    };
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "state/1", json)]
struct Old {
    count: u32,
}

#[derive(Serialize, Deserialize)]
struct Renamed {
    total: u32,
}

message!(Count { count: u32 } as "count/1" -> "()");
message!(Pay {} as "pay/1" -> "Receipt");
message!(PayWithFee {} as "pay/1" -> "ReceiptWithFee");

#[derive(Debug, MessageResponse, Serialize, Deserialize)]
struct Receipt {
    id: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct ReceiptWithFee {
    id: u64,
    fee: u64,
}

impl Handler<Pay> for Worker {
    type Result = Receipt;

    fn handle(&mut self, _: Pay, _: &mut Context<Self>) -> Receipt {
        self.0.update(|count| count + 1);
        Receipt { id: 1 }
    }
}

type Describe = fn(KeyedBuilder<Worker>) -> KeyedBuilder<Worker>;

fn release(describe: Describe) -> impl AsyncFn(Cluster) -> Keyed {
    async move |node| describe(workers(&node, None).await).start().unwrap()
}

fn old(workers: KeyedBuilder<Worker>) -> KeyedBuilder<Worker> {
    workers
        .keep_state_with(|worker| Old { count: worker.0.get() }, |worker, old| worker.0.set(old.count))
        .state_kind(Old::KIND)
}

fn renamed(workers: KeyedBuilder<Worker>) -> KeyedBuilder<Worker> {
    workers
        .keep_state_with(|worker| Renamed { total: worker.0.get() }, |worker, new| worker.0.set(new.total))
        .state_kind(Old::KIND)
}

#[cluster_test]
async fn states_migrate_through_a_chain_even_if_the_types_share_a_kind(cluster: TestCluster) {
    let new: Describe = |workers| {
        renamed(workers)
            .migrate_from(|Count { count }| Renamed { total: count })
            .migrate_from(|old: Old| Count { count: old.count + 10 })
    };
    cluster.start(1, release(old)).await;
    ask_all(&cluster.app(0), 10, &Task::Count).await;
    // The second deploy must not migrate again.
    for expected in [12, 13] {
        cluster.rolling_deploy(release(new)).await;
        assert_eq!(ask_all(&cluster.app(0), 10, &Task::Count).await, vec![Ok(expected); 10]);
    }
}

#[cluster_test]
async fn migration_that_does_not_reach_the_state_type_is_refused_at_the_start(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    let broken: [Describe; 3] = [
        |workers| renamed(workers).migrate_from(|old: Old| old.count),
        |workers| renamed(workers).migrate_from(|old: Old| old),
        |workers| workers.migrate_from(|old: Old| Count { count: old.count }),
    ];
    for describe in broken {
        let error = describe(workers(&cluster.node(0), None).await).start().unwrap_err();
        assert!(matches!(error, ServicesError::Migration { from } if from.ends_with("::Old")), "{error}");
    }
}

#[cluster_test]
async fn request_with_another_result_type_is_refused_before_it_runs(cluster: TestCluster) {
    cluster.start(1, release(|workers| workers.handles::<Pay>())).await;
    cluster.start(1, async |node| Services::start(&node).await.unwrap().keys("worker")).await;
    let refused = KeyedError::Never(NotHandled::Link(AskError::NotSent(NotSent::Never(Cause::Undecodable))));
    for caller in [1, 0] {
        let worker = cluster.app::<Keyed>(caller).at(&caller.to_string());
        assert_eq!(worker.ask(&PayWithFee {}, secs(5)).await.unwrap_err(), refused);
        assert_eq!(worker.ask(&Task::Count, secs(5)).await, Ok(1));
    }
}

#[test]
fn message_without_a_handler_is_named_with_its_host() {
    with_log(async |cluster, log| {
        cluster.start(1, app(&None)).await;
        cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
        let services = cluster.app::<Services>(1);
        let error = services.keys("worker").at("a").ask(&Pay {}, secs(30)).await.unwrap_err().to_string();
        for text in [&error, &log.with("was refused")[0].fields] {
            assert!(text.contains("pay/1") && text.contains("replica-1"), "{text}");
        }

        let begin = Instant::now();
        for name in ["work*", "", "a\nb", &"x".repeat(5000)] {
            let error = services.keys(name).at("a").ask(&Task::Count, secs(30)).await;
            assert!(matches!(error, Err(KeyedError::Never(NotHandled::InvalidName(_)))), "{error:?}");
        }
        assert!(begin.elapsed().is_zero());
    });
}
