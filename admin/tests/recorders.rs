//! The route `/metrics` beside the application's own recorder.

use actix_memberlist::metrics::v0_25::Reporter;
use actix_memberlist::{Config, MapOptions};
use actix_memberlist_admin::{Access, Admin};
use actix_web::test::TestRequest;
use memberlist_tests::members::with_cluster;

use crate::data::call;

#[test]
fn scrape_adds_nothing_to_the_recorder_of_the_application() {
    with_cluster(1, Config::lan(), 1, async |world| {
        // The node and its routes run on this thread.
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let _guard = metrics::set_default_local_recorder(&recorder);

        let node = &world.nodes[0];
        let _flags = node.shared_map_with::<String, bool>("flags", MapOptions::new()).await.unwrap();
        let admin = Admin::new(node).unwrap();
        let (_, scrape) = call(&admin, Access::Anybody, TestRequest::with_uri("/metrics")).await;
        for name in ["memberlist_node_instances", "memberlist_map_bytes", "memberlist_ready"] {
            assert!(scrape.contains(name), "no {name} in\n{scrape}");
        }
        assert_eq!(recorder.handle().render(), "");

        // The recorder would have noticed a write.
        Reporter::new(&[]).record(&node.metrics());
        assert!(recorder.handle().render().contains("memberlist_node_instances"));
    });
}
