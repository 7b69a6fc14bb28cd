use std::error::Error;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use serde::{Deserialize, Serialize};

const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(json)]
struct Greet {
    name: String,
}

struct Greeter {
    node: Cluster,
}

impl Actor for Greeter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(Duration::from_secs(2), |greeter, ctx| {
            let name = greeter.node.view().local().name().to_owned();
            for peer in greeter.node.peers() {
                ctx.spawn(greet(peer, name.clone()).into_actor(greeter));
            }
        });
    }
}

impl Handler<Greet> for Greeter {
    type Result = String;

    fn handle(&mut self, greet: Greet, _: &mut Context<Self>) -> String {
        format!("hello, {}", greet.name)
    }
}

async fn greet(peer: Peer, name: String) {
    match peer.ask(&Greet { name }, TIMEOUT).await {
        Ok(response) => println!("{} responds: {response}", peer.name()),
        Err(error) => eprintln!("cannot greet {}: {error}", peer.name()),
    }
}

async fn start(node: &Cluster) -> Result<(), Box<dyn Error>> {
    let greeter = Greeter { node: node.clone() }.start();
    node.serve::<Greet>(greeter.recipient())?.detach();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn replica(node: Cluster) {
        let shutdown = GracefulShutdown::on_signal(&node).unwrap();
        shutdown.startup(start(&node)).await.unwrap();

        // This function must return, so the rest of `main` becomes a task.
        actix::spawn(async move {
            let until_shutdown = async {
                shutdown.stop_serving().await;
                Ok(())
            };
            shutdown.run(until_shutdown).await.unwrap();
        });
    }

    async fn assert_peers_respond(cluster: &TestCluster, count: usize) {
        cluster.run_for(Duration::from_secs(10)).await;
        let peers = cluster.node(0).peers();
        assert_eq!(peers.len(), count);
        for peer in peers {
            let response = peer.ask(&Greet { name: "test".into() }, TIMEOUT).await;
            assert_eq!(response.unwrap(), "hello, test");
        }
    }

    #[cluster_test(seeds = 3)]
    async fn peers_respond_after_a_deploy_and_a_crash(cluster: TestCluster) {
        cluster.start(3, replica).await;
        assert_peers_respond(&cluster, 2).await;

        cluster.rolling_deploy(replica).await;
        assert_peers_respond(&cluster, 2).await;

        cluster.kill(2).await;
        assert_peers_respond(&cluster, 1).await;
    }
}
