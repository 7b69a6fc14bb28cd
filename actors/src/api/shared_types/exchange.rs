//! The actor that takes what other nodes say about shared maps, and its start with the first of them.

use std::sync::Arc;
use std::time::Duration;

use actix::dev::channel;
use actix::{
    Actor, ActorFutureExt, Addr, AtomicResponse, Context, Handler, MessageResult, ResponseFuture, Supervised,
    WrapFuture,
};
use memberlist_protocol::wire::native;
use memberlist_protocol::wire::schema::Schema;
use rand::RngExt;

use super::changes::{self, Changes};
use super::hand_over::{HandOver, take_over};
use super::pull::{self, Pull, Pulled};
use super::replicas::Replica;
use crate::api::handle::HandleNode;
use crate::api::registration::Registration;
use crate::core::{Pump, Restarts, after};
use crate::messages::ToDelegates;
use crate::metrics::DropReason;
use crate::supervisor::lock;
use crate::types::peer_message::{FromPeer, PeerMessage};
use crate::types::{Export, MemberEvent, Merge, Replay, SendError, ShareError, SharedState, Stopped};

/// The longest time for which a program waits for the entries of a new map.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// About how many members pull from one that joins or returns.
const GREETERS: usize = 16;

/// The replica of that name. A new one is filled first.
pub(super) async fn open(
    node: &Arc<HandleNode>,
    name: &str,
    types: Schema,
) -> Result<Arc<Replica>, ShareError> {
    node.check_kind(Changes::KIND)?;
    let (replica, is_new) = node.replicas.open(name, types)?;
    let filled = async {
        if is_new && replica.number == 0 {
            Exchange::start(node)?;
        }
        if is_new {
            let replica = replica.clone();
            spawn_restarting(node, "shared map fill", move |node| pull::fill(node, replica.clone()))?;
        }
        let mut is_filled = replica.is_filled.follow();
        let filled = async move {
            let _ = tokio::time::timeout_at(after(OPEN_TIMEOUT).into(), is_filled.until(|is| *is)).await;
        };
        node.work(filled).await
    };
    filled.await.map_err(|Stopped| SendError::Stopped)?;
    Ok(replica)
}

fn spawn(node: &HandleNode, task: Pump) -> Result<(), Stopped> {
    node.mailboxes.delegates.insist(ToDelegates::Work(task)).map_err(|_| Stopped)
}

fn spawn_restarting<F: Future<Output = ()> + Send + 'static>(
    node: &Arc<HandleNode>,
    name: &'static str,
    task: impl Fn(Arc<HandleNode>) -> F + Send + 'static,
) -> Result<(), Stopped> {
    let (restarts, handle) = (Restarts::new(&node.core, name), node.clone());
    spawn(node, Box::pin(restarts.run_task(move || task(handle.clone()))))
}

/// The actor that merges broadcasts, answers pulls, and notices when one is due. Its state in a push/pull is
/// the name and the checksum of each map.
struct Exchange {
    node: Arc<HandleNode>,
}

impl Exchange {
    /// Starts it and its two tasks on the node's thread. They end with the node.
    fn start(node: &Arc<HandleNode>) -> Result<(), Stopped> {
        let (sender, receiver) = channel::channel(0);
        let (actor, exchange) = (Addr::<Self>::new(sender), Self { node: node.clone() });
        let restarts = Restarts::new(&node.core, "shared maps");
        spawn(node, Box::pin(async move { restarts.spawn_actor(exchange, receiver) }))?;
        spawn_restarting(node, "shared map pulls", pull::run_pulls)?;
        spawn_restarting(node, "shared map broadcasts", changes::broadcast_writes)?;
        for registration in [
            Registration::messages_from::<Changes>(0, actor.clone().recipient()),
            Registration::messages::<Pull>(0, None, actor.clone().recipient()),
            Registration::messages_from::<HandOver>(0, actor.clone().recipient()),
            Registration::events(actor.clone().recipient(), Replay::None),
            Registration::share(actor),
        ] {
            node.register(registration)?.detach();
        }
        Ok(())
    }
}

impl Actor for Exchange {
    type Context = Context<Self>;
}

impl Supervised for Exchange {}

impl Handler<FromPeer<Changes>> for Exchange {
    type Result = ();

    fn handle(&mut self, FromPeer { from, msg }: FromPeer<Changes>, _: &mut Context<Self>) {
        for changes in msg.0 {
            let Some(replica) = self.node.replicas.find(&changes.name) else { continue };
            match replica.fits(changes.fingerprint) {
                Some(true) => replica.merge(&self.node, changes.writes),
                Some(false) => self.node.counters.drop(DropReason::Undecodable),
                // A pull compares the types.
                None => self.node.replicas.pulls.add(replica, &from),
            }
        }
    }
}

impl Handler<Pull> for Exchange {
    type Result = AtomicResponse<Self, Pulled>;

    /// Answers after a turn of the node's other actors: a page takes milliseconds, and many may wait.
    fn handle(&mut self, pull: Pull, _: &mut Context<Self>) -> Self::Result {
        let turn = tokio::task::yield_now().into_actor(self);
        AtomicResponse::new(Box::pin(turn.map(move |(), exchange, _| pull.answer(&exchange.node))))
    }
}

impl Handler<FromPeer<HandOver>> for Exchange {
    type Result = ResponseFuture<Vec<String>>;

    fn handle(&mut self, request: FromPeer<HandOver>, _: &mut Context<Self>) -> Self::Result {
        Box::pin(take_over(self.node.clone(), request))
    }
}

impl Handler<MemberEvent> for Exchange {
    type Result = ();

    /// Pulls from a member that is new or back: after a partition, push/pull alone would take minutes.
    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        let MemberEvent::Joined { member, .. } = event else { return };
        let view = self.node.view();
        let is_greeter = lock(&self.node.shared_rng).random_range(0..view.alive_count().max(1)) < GREETERS;
        if is_greeter && member.id != view.local().id {
            for replica in self.node.replicas.all() {
                self.node.replicas.pulls.add(replica, &member.id);
            }
        }
    }
}

impl SharedState for Exchange {
    const KEY: &'static str = "memberlist.checksums/1";
}

impl Handler<Export> for Exchange {
    type Result = MessageResult<Export>;

    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        MessageResult(super::encode(&self.node.checksums()).unwrap_or_default().into())
    }
}

impl Handler<Merge> for Exchange {
    type Result = ();

    fn handle(&mut self, merge: Merge, _: &mut Context<Self>) {
        let Ok(checksums) = native::decode_payload::<Vec<(String, u64)>>(&merge.state) else {
            return self.node.counters.drop(DropReason::Undecodable);
        };
        for (name, checksum) in checksums {
            if let Some(replica) = self.node.replicas.find(&name)
                && replica.checksum(&self.node) != checksum
            {
                self.node.replicas.pulls.add(replica, &merge.from);
            }
        }
    }
}
