//! One process of the service, with its admin routes.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use actix_memberlist::testing::TaskSet;
use actix_memberlist::{Cluster, GracefulShutdown};
use actix_memberlist_admin::{Access, Admin, LogLines};
use actix_web::test::TestRequest;
use futures_util::FutureExt;
use memberlist_tests::log::{Line, Log};
use memberlist_tests::secs;
use serde::Deserialize;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::application::Application;
use crate::data::call;
use crate::flapping::get;

#[derive(Debug, Deserialize)]
pub(super) struct Diagnosis {
    pub findings: Vec<Finding>,
    pub hints: Vec<Finding>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Finding {
    pub about: String,
    pub culprits: Vec<String>,
    pub summary: String,
    pub advice: String,
    pub symptoms: Vec<serde_json::Value>,
}

#[derive(Clone)]
pub(super) struct Pod {
    pub host: usize,
    pub node: Cluster,
    pub admin: Admin,
    log: Log,
    shutdown: GracefulShutdown,
    exited: Arc<Notify>,
    application: Rc<OnceCell<Application>>,
    tasks: Rc<TaskSet>,
}

impl Pod {
    pub(super) async fn start(host: usize, node: Cluster, log: Log, lines: &LogLines) -> Self {
        let tasks = Rc::new(TaskSet::start());
        let shutdown = GracefulShutdown::manual(&node);
        let served = node.clone();
        let admin = tasks.run(async move { Admin::new(&served) }).await.unwrap().unwrap().with_logs(lines);
        Self { host, node, admin, log, shutdown, exited: Arc::default(), application: Rc::default(), tasks }
    }

    /// Runs the application's startup, and then serves until the shutdown.
    pub(super) fn run(&self, startup: impl Future<Output = Application> + 'static) {
        let Self { application, shutdown, exited, .. } = self.clone();
        self.tasks.spawn(async move {
            let _ = application.set(startup.await);
            shutdown.run(shutdown.stop_serving().map(Ok)).await.unwrap();
            exited.notify_one();
        });
    }

    /// Probes the readiness every second until it passes.
    pub(super) fn start_probe(&self) {
        let pod = self.clone();
        self.tasks.spawn(async move {
            while !pod.is_ready().await {
                sleep(secs(1)).await;
            }
        });
    }

    /// Requests `/readyz` from the application's server, which listens after the startup.
    pub(super) async fn is_ready(&self) -> bool {
        let request = TestRequest::with_uri("/readyz");
        self.application.get().is_some() && call(&self.admin, Access::Anybody, request).await.0 == 200
    }

    pub(super) async fn ready_within(&self, seconds: u64) {
        for _ in 0..seconds {
            sleep(secs(1)).await;
            if self.is_ready().await {
                return;
            }
        }
        panic!("web-{} is not ready after {seconds} s: {}", self.host, self.node.readiness());
    }

    pub(super) fn app(&self) -> &Application {
        self.application.get().unwrap()
    }

    pub(super) async fn doctor(&self) -> Diagnosis {
        serde_json::from_value(get(&self.admin, "/v1/doctor").await).unwrap()
    }

    /// Asserts that `doctor` has exactly one finding, and returns it.
    pub(super) async fn only_finding(&self, about: &str, culprits: &[&str]) -> Finding {
        let mut findings = self.doctor().await.findings;
        let is_expected = matches!(&findings[..], [only] if only.about == about && only.culprits == culprits);
        assert!(is_expected, "on web-{}: {findings:#?}", self.host);
        findings.remove(0)
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.node.metrics().member_states["cut_off"].values().any(|gauge| *gauge > 0)
    }

    pub(super) fn warnings(&self) -> Vec<Line> {
        self.log.lines()
    }

    pub(super) async fn terminate(&self) {
        self.shutdown.begin();
        self.exited.notified().await;
        self.kill().await;
    }

    pub(super) async fn kill(&self) {
        self.tasks.set_paused(true);
        self.node.shutdown().await;
        self.tasks.kill();
    }
}
