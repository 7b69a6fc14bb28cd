//! Push/pull states that only a few members share, in deploys and rollbacks.

use std::collections::BTreeSet;

use actix::prelude::*;
use actix_memberlist::shared_values::Shared;
use actix_memberlist::testing::{Deploy, DeployOrder, TestCluster};
use actix_memberlist::{Cluster, Export, Merge, SharedState, SharedValue};
use bytes::Bytes;
use memberlist_tests::campaign::seeds;
use memberlist_tests::{cluster_test, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

/// Defines one release's type of a set of plans.
macro_rules! release {
    ($release:ident: $($plan:ident),*) => {
        mod $release {
            use super::*;

            #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
            pub enum Plan { $($plan),* }

            #[derive(Default, Serialize, Deserialize)]
            pub struct Plans(pub BTreeSet<Plan>);

            impl SharedValue for Plans {
                const KEY: &'static str = "plans/1";

                fn merge(&mut self, other: Self) {
                    self.0.extend(other.0);
                }
            }

            pub async fn start(node: Cluster) -> Shared<Plans> {
                let plans = Shared::default();
                node.share_value(&plans).unwrap();
                plans
            }

            pub fn add(cluster: &TestCluster, replica: usize, plan: Plan) {
                cluster.app::<Shared<Plans>>(replica).merge(Plans([plan].into())).unwrap();
            }

            pub fn count(cluster: &TestCluster, replica: usize) -> usize {
                cluster.app::<Shared<Plans>>(replica).read(|plans| plans.0.len())
            }
        }
    };
}

release!(old: Free);
release!(new: Free, Gold);

/// The longest state that any member has had.
struct Longest(Bytes);

impl Actor for Longest {
    type Context = Context<Self>;
}

impl SharedState for Longest {
    const KEY: &'static str = "longest/1";
}

impl Handler<Export> for Longest {
    type Result = MessageResult<Export>;

    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        MessageResult(self.0.clone())
    }
}

impl Handler<Merge> for Longest {
    type Result = ();

    fn handle(&mut self, merge: Merge, _: &mut Context<Self>) {
        if merge.state.len() > self.0.len() {
            self.0 = merge.state;
        }
    }
}

fn sharing(initial: &'static str) -> impl AsyncFn(Cluster) -> Addr<Longest> {
    async move |node| {
        let actor = Longest(initial.into()).start();
        node.share(actor.clone()).unwrap().detach();
        actor
    }
}

/// Returns a deploy whose new replicas join through a member that shares nothing.
fn through_bystander(order: DeployOrder) -> Deploy {
    let mut deploy = Deploy::default();
    deploy.order = order;
    deploy.single_seed = true;
    deploy
}

#[test]
fn value_of_two_replicas_among_eight_other_members_survives_their_deploys() {
    seeds(0..10).run(|seed| {
        TestCluster::run(seed, async |cluster| {
            cluster.start_bystanders(8).await;
            cluster.start(2, old::start).await;
            old::add(&cluster, 0, old::Plan::Free);

            for order in [DeployOrder::StartFirst, DeployOrder::StopFirst] {
                let reports = cluster.deploy(&through_bystander(order), old::start).await;
                assert!(reports.iter().all(|report| report.lost_maps.is_empty()), "{reports:?}");
                assert_eq!([0, 1].map(|replica| old::count(&cluster, replica)), [1, 1]);
            }
        });
    });
}

#[test]
fn state_of_two_actors_among_eight_other_members_survives_their_deploys() {
    seeds(0..10).run(|seed| {
        TestCluster::run(seed, async |cluster| {
            cluster.start_bystanders(8).await;
            cluster.start(2, sharing("kept")).await;

            for order in [DeployOrder::StartFirst, DeployOrder::StopFirst] {
                let reports = cluster.deploy(&through_bystander(order), sharing("")).await;
                assert!(reports.iter().all(|report| report.lost_maps.is_empty()), "{order:?}: {reports:?}");
            }
            sleep(secs(1)).await;
            for replica in 0..2 {
                let state = cluster.app::<Addr<Longest>>(replica).send(Export { joining: false }).await;
                assert_eq!(state.unwrap(), "kept");
            }
        });
    });
}

#[cluster_test]
async fn last_holder_reports_the_loss_unless_its_state_is_empty(cluster: TestCluster) {
    cluster.start_bystanders(4).await;
    for (initial, expected) in [("kept", &["longest/1"][..]), ("", &[])] {
        cluster.start(1, sharing(initial)).await;
        assert_eq!(cluster.terminate(0, secs(30)).await.lost_maps, expected);
    }
}

#[cluster_test(seeds = 5)]
async fn holders_that_all_leave_together_report_the_loss(cluster: TestCluster) {
    cluster.start_bystanders(4).await;
    cluster.start(2, old::start).await;
    old::add(&cluster, 0, old::Plan::Free);

    let (first, second) = tokio::join!(cluster.terminate(0, secs(30)), cluster.terminate(1, secs(30)));
    assert!([first, second].iter().any(|report| report.lost_maps == ["plans/1"]));
}

#[cluster_test]
async fn rollback_stops_at_a_variant_that_it_cannot_read_unless_it_accepts_that(cluster: TestCluster) {
    cluster.start_bystanders(4).await;
    cluster.start(1, new::start).await;
    new::add(&cluster, 0, new::Plan::Free);
    cluster.rolling_deploy(old::start).await;
    assert_eq!(old::count(&cluster, 0), 1);

    cluster.rolling_deploy(new::start).await;
    new::add(&cluster, 0, new::Plan::Gold);
    assert!(timeout(secs(300), cluster.rolling_deploy(old::start)).await.is_err());
    assert_eq!(
        cluster.node(1).readiness().to_string(),
        r#"waiting for a readable copy of the shared value "plans/1""#
    );
    assert_eq!(new::count(&cluster, 0), 2);
    cluster.kill(1).await;

    cluster.configure(|builder| builder.accept_unreadable_states());
    assert_eq!(cluster.rolling_deploy(old::start).await[0].lost_maps, ["plans/1"]);
}
