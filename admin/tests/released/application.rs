//! Nodes in this process, with every kind of data that the commands show.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, System};
use actix_memberlist::{Cluster, ClusterBuilder, Config, MapOptions, PeerMessage, channel};
use actix_memberlist_admin::{Access, Admin};
use actix_memberlist_raft::RaftLeaseStore;
use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::{Run, Schedule, Services, TopicEvent};
use actix_web::{App, HttpServer};
use serde::{Deserialize, Serialize};

use crate::cli::{KEY, TOKEN, WAIT_LIMIT};

/// With these settings, load does not make a node suspect its peers, give up a connection or warn of a stall.
pub(crate) const LONG_TIMEOUTS: &str = r#"
probe_interval = "60s"
probe_timeout = "30s"
tcp_timeout = "60s"
join_timeout = "60s"
question_timeout = "15s"
stall_after = "60s"
"#;

/// A Raft leader is replaced after eight silent intervals, and adding a voter takes a quarter of an interval.
const HEARTBEAT: Duration = Duration::from_secs(3);

/// The addresses of a node.
pub(crate) struct Addresses {
    pub(crate) cluster: SocketAddr,
    pub(crate) http: SocketAddr,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "test.Touch/1")]
struct Touch;

#[derive(Serialize, Deserialize)]
struct Cart;

impl Actor for Cart {
    type Context = Context<Self>;
}

impl Handler<Touch> for Cart {
    type Result = ();
    fn handle(&mut self, _: Touch, _: &mut Context<Self>) {}
}

/// Starts the node `app`, which has all the data and is the only Raft voter.
pub(crate) fn start(directory: &Path) -> Addresses {
    let raft_file = directory.join("app.raft");
    serve(builder("app").tag("role", "web").meta("v1".into()), async move |node, admin| {
        let flags = node.shared_map_with::<String, bool>("flags", MapOptions::new()).await.unwrap();
        flags.insert("beta".to_owned(), true).unwrap();
        admin.data().expose_map(&flags);
        let private = node.shared_map_with::<String, bool>("private", MapOptions::new()).await.unwrap();
        admin.data().expose_sessions(&ClusterSessionStore::open(node).await.unwrap());

        let services = Services::start(node).await.unwrap();
        for (name, result) in [("report", Ok(())), ("broken", Err("no database"))] {
            // Only the commands start a run.
            let job = services.schedule(name, Schedule::cron("0 0 29 2 *").unwrap());
            job.start(async move |_: Run| result.map_err(std::io::Error::other)).await.unwrap().detach();
        }

        let logins = services.rate_limiter("logins", 1, Duration::from_secs(3600)).start().unwrap();
        assert!(logins.check("ann").await.is_allowed);
        admin.data().expose_rate_limiter(&logins);

        let carts = services.keyed("cart", async |_| Ok(Cart)).handles::<Touch>();
        let carts = carts.keep_state().keep_for(Duration::from_secs(3600)).start().unwrap();
        carts.at("ann").ask(&Touch, WAIT_LIMIT).await.unwrap();
        let (recipient, inbox) = channel::<TopicEvent<Touch>>();
        let subscription = services.topic::<Touch>("news").subscribe(recipient).unwrap();

        let voter = RaftLeaseStore::new(node, ["app"]).voter(raft_file).heartbeat(HEARTBEAT);
        let voter = voter.start().await.unwrap();
        RaftLeaseStore::new(node, ["app"]).read(&String::new(), WAIT_LIMIT).await.unwrap();
        (private, services, carts, inbox, subscription, voter)
    })
}

/// Starts a node that can become a Raft voter.
pub(crate) fn start_spare(name: &str, directory: &Path, seed: SocketAddr) -> Addresses {
    let raft_file = directory.join(format!("{name}.raft"));
    serve(builder(name), async move |node, _| {
        node.join(&[&seed.to_string()]).await.unwrap();
        RaftLeaseStore::new(node, ["app"]).voter(raft_file).heartbeat(HEARTBEAT).start().await.unwrap()
    })
}

fn builder(name: &str) -> ClusterBuilder {
    let config: Config = toml::from_str(LONG_TIMEOUTS).unwrap();
    Cluster::builder(name).config(config).bind_addr("127.0.0.1:0").key(KEY.parse().unwrap())
}

/// Runs a node and its routes on a thread, until the process ends. The result of `prepare` stays alive.
fn serve<T>(
    builder: ClusterBuilder,
    prepare: impl AsyncFnOnce(&Cluster, &Admin) -> T + Send + 'static,
) -> Addresses {
    let (sender, started) = mpsc::channel();
    thread::spawn(move || {
        System::new().block_on(async {
            let node = builder.start().await.unwrap();
            let admin = Admin::new(&node).unwrap();
            let _data = prepare(&node, &admin).await;

            let access = Access::Token(TOKEN.parse().unwrap());
            let server = HttpServer::new(move || App::new().service(admin.scope("", access.clone())));
            let server = server.workers(1).disable_signals().client_request_timeout(Duration::ZERO);
            let server = server.bind("127.0.0.1:0").unwrap();
            sender.send(Addresses { cluster: node.view().local().addr, http: server.addrs()[0] }).unwrap();
            server.run().await
        })
    });
    started.recv_timeout(WAIT_LIMIT).unwrap()
}
