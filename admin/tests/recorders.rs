//! The route `/metrics` beside the application's own recorders.

use actix_memberlist::Config;
use actix_memberlist::metrics::{Reporter, v0_25};
use actix_memberlist_admin::{Access, Admin};
use actix_web::test::TestRequest;
use memberlist_tests::members::with_cluster;

use crate::data::call;

#[test]
fn scrape_adds_nothing_to_the_recorder_of_either_facade() {
    with_cluster(1, Config::lan(), 1, async |world| {
        // The node and its routes run on this thread.
        let old = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let new = prometheus_0_19::PrometheusBuilder::new().build_recorder();
        let _old_guard = metrics::set_default_local_recorder(&old);
        let _new_guard = metrics_0_25::set_default_local_recorder(&new);
        let application_scrapes = || [old.handle().render(), new.handle().render()];

        let node = &world.nodes[0];
        let _flags = node.shared_map::<String, bool>("flags").await.unwrap();
        let admin = Admin::new(node).unwrap();
        let (_, scrape) = call(&admin, Access::Anybody, TestRequest::with_uri("/metrics")).await;
        for name in ["memberlist_node_instances", "memberlist_map_bytes", "memberlist_ready"] {
            assert!(scrape.contains(name), "no {name} in\n{scrape}");
        }
        assert_eq!(application_scrapes(), ["", ""]);

        // Both recorders would have noticed a write.
        Reporter::new(&[]).record(&node.metrics());
        v0_25::Reporter::new(&[]).record(&node.metrics());
        assert!(application_scrapes().iter().all(|scrape| scrape.contains("memberlist_node_instances")));
    });
}
