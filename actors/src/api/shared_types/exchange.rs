//! The actor that takes what other nodes say about shared maps, and its start with the first of them.

use std::sync::Arc;
use std::time::Duration;

use actix::dev::channel;
use actix::{Actor, Addr, Context, Handler, MessageResult};
use memberlist_protocol::wire::native;
use memberlist_protocol::wire::schema::Schema;
use rand::RngExt;

use super::changes::{self, Changes};
use super::pull::{self, Pull, Pulls};
use super::replicas::Replica;
use crate::api::handle::HandleNode;
use crate::api::registration::Registration;
use crate::core::{Pump, after};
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
            spawn(node, Box::pin(pull::fill(node.clone(), replica.clone())))?;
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

/// The name and the checksum of each map, which travel in each push/pull.
type Checksums = Vec<(String, u64)>;

/// The actor that merges broadcasts, answers pulls, and notices when one is due.
struct Exchange {
    node: Arc<HandleNode>,
    pulls: Arc<Pulls>,
}

impl Exchange {
    /// Starts it and its two tasks on the node's thread. They end with the node.
    fn start(node: &Arc<HandleNode>) -> Result<(), Stopped> {
        let (sender, receiver) = channel::channel(0);
        let (actor, pulls) = (Addr::<Self>::new(sender), Arc::<Pulls>::default());
        let exchange = Self { node: node.clone(), pulls: pulls.clone() };
        spawn(node, Box::pin(async move { drop(Context::with_receiver(receiver).run(exchange)) }))?;
        spawn(node, Box::pin(pulls.run(node.clone())))?;
        spawn(node, Box::pin(changes::broadcast_writes(node.clone())))?;
        for registration in [
            Registration::messages_from::<Changes>(0, actor.clone().recipient()),
            Registration::messages::<Pull>(0, None, actor.clone().recipient()),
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

impl Handler<FromPeer<Changes>> for Exchange {
    type Result = ();

    fn handle(&mut self, FromPeer { from, msg }: FromPeer<Changes>, _: &mut Context<Self>) {
        for changes in msg.0 {
            match self.node.replicas.find(&changes.name) {
                Some(replica) if replica.fingerprint == changes.fingerprint => {
                    replica.merge(&self.node, changes.writes);
                }
                // A pull finds out whether the other types fit.
                Some(replica) => self.pulls.add(replica, &from),
                None => {}
            }
        }
    }
}

impl Handler<Pull> for Exchange {
    type Result = MessageResult<Pull>;

    fn handle(&mut self, pull: Pull, _: &mut Context<Self>) -> Self::Result {
        MessageResult(pull.answer(&self.node))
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
            self.node.replicas.all().into_iter().for_each(|replica| self.pulls.add(replica, &member.id));
        }
    }
}

impl SharedState for Exchange {
    const KEY: &'static str = "memberlist.checksums/1";
}

impl Handler<Export> for Exchange {
    type Result = MessageResult<Export>;

    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        self.node.expire_tombstones();
        let checksum = |replica: &Arc<Replica>| (replica.name.to_string(), replica.checksum(&self.node));
        let checksums: Checksums = self.node.replicas.all().iter().map(checksum).collect();
        MessageResult(super::encode(&checksums).unwrap_or_default().into())
    }
}

impl Handler<Merge> for Exchange {
    type Result = ();

    fn handle(&mut self, merge: Merge, _: &mut Context<Self>) {
        let Ok(checksums) = native::decode_payload::<Checksums>(&merge.state) else {
            return self.node.counters.drop(DropReason::Undecodable);
        };
        for (name, checksum) in checksums {
            if let Some(replica) = self.node.replicas.find(&name)
                && replica.checksum(&self.node) != checksum
            {
                self.pulls.add(replica, &merge.from);
            }
        }
    }
}
