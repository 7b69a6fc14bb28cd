//! The parts of a node that stay on its thread, where all of its actors and their tasks run. They
//! survive the restart of an actor that panicked.

use std::cell::{OnceCell, RefCell, RefMut};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::gossip::Gossip;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::packet::PacketCodec;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::sync::Semaphore;

use crate::network::Endpoint;
use crate::node_context::held_packets::HeldPackets;
use crate::node_context::shared::NodeShared;
use crate::runtime::{Latest, Restarts, now};
use crate::security::keyring::CurrentCredentials;
use crate::send_queues::delivery::QueuedBroadcast;
use crate::supervisor::Supervisor;

/// The memory for reading from all streams together, in frames of the largest size.
const STREAM_BODIES: usize = 4;

/// The parts of one node that stay on its thread.
pub(crate) struct NodeLocal {
    pub(crate) shared: Arc<NodeShared>,
    /// The packet codec, and the number of changes of [`NodeShared::credentials`] that it reflects.
    codec: RefCell<(u64, PacketCodec)>,
    pub(crate) endpoint: Arc<dyn Endpoint>,
    /// Packets that the network does not take just now, to be sent again: its backpressure.
    pub(crate) held_packets: RefCell<HeldPackets>,
    pub(crate) rng: RefCell<Xoshiro256PlusPlus>,
    pub(crate) supervisor: OnceCell<Supervisor>,
    /// The number of tasks that forward events to subscribers.
    pub(crate) pumps: Rc<Latest<usize>>,
    /// The rules of BroadcastQueue. Every packet that is sent piggybacks some of the gossip.
    pub(crate) gossip: RefCell<Gossip<QueuedBroadcast>>,
    /// Memory for frames that are being read from streams, in KiB.
    pub(crate) stream_memory: Semaphore,
}

deref_to!(NodeLocal.shared: NodeShared);

impl NodeLocal {
    pub(crate) fn new(
        shared: Arc<NodeShared>,
        codec: PacketCodec,
        endpoint: Arc<dyn Endpoint>,
        rng: Xoshiro256PlusPlus,
    ) -> Self {
        // Drawn from a copy, so that the node's next random number stays the same, and with it the
        // trace of a seed.
        let key = rng.clone().random();
        let gossip = Gossip::new(&shared.config, codec.overhead(), key, now());
        shared.max_broadcast.store(gossip.max_len(), Relaxed);
        Self {
            codec: RefCell::new((shared.credentials.changes(), codec)),
            endpoint,
            held_packets: RefCell::default(),
            rng: RefCell::new(rng),
            supervisor: OnceCell::new(),
            pumps: Rc::new(Latest::new(0)),
            gossip: RefCell::new(gossip),
            stream_memory: Semaphore::new(STREAM_BODIES * largest_body(&shared)),
            shared,
        }
    }

    /// The KiB of [`NodeLocal::stream_memory`] that the streams of one address may hold: half of all.
    pub(crate) fn memory_of_source(&self) -> usize {
        STREAM_BODIES / 2 * largest_body(self)
    }

    /// The packet codec, with the current keys and labels.
    pub(crate) fn codec(&self) -> RefMut<'_, PacketCodec> {
        let mut codec = self.codec.borrow_mut();
        let changes = self.credentials.changes();
        if codec.0 != changes {
            let CurrentCredentials { labels, sealing, keys, .. } = self.credentials.read();
            // Labels were checked when they were set.
            let _ = codec.1.change(labels, &keys, sealing);
            codec.0 = changes;
        }
        RefMut::map(codec, |(_, codec)| codec)
    }

    /// Records a ping for this node as proof that others reach it. Only a ping that names this
    /// instance counts: its sender took instance and address from the membership table, so it used
    /// the address that this node advertises.
    pub(crate) fn note_probe(&self, target: &NodeId) {
        if target.run() == self.run() {
            self.contact.probed();
        }
    }

    /// The number of this node's instance, which is new at each start.
    pub(crate) fn run(&self) -> u64 {
        self.view.borrow().local().id.run()
    }

    /// Starts a task that is not an actor and ends with the node at the latest. Its panic is caught
    /// and reported.
    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + 'static) {
        let mut closing = self.closing.follow();
        if let Some(supervisor) = self.supervisor.get() {
            let mut task = Box::pin(task);
            supervisor.spawn(name, async move {
                tokio::select! {
                    biased;
                    _ = closing.until(|closing| *closing) => {}
                    () = &mut task => {}
                }
            });
        }
    }

    /// Starts a task as [`spawn`](Self::spawn) does, and starts it again after each panic.
    pub(crate) fn spawn_restarting(&self, name: &'static str, task: impl AsyncFnMut() + 'static) {
        self.spawn(name, Restarts::new(&self.core, name).run_task(task));
    }

    /// Starts a task that forwards events to a subscriber. It may outlive the node for a moment,
    /// for the last events. It is boxed, so that a program does not compile the runtime's tasks
    /// once more for each type that it subscribes to.
    pub(crate) fn spawn_pump(&self, pump: Pin<Box<dyn Future<Output = ()>>>) {
        let Some(supervisor) = self.supervisor.get() else { return };
        self.pumps.modify(|running| *running += 1);
        let running = RunningPump(self.pumps.clone());
        supervisor.spawn("pump", async move {
            pump.await;
            drop(running);
        });
    }
}

/// The size of the largest frame, in KiB.
fn largest_body(node: &NodeShared) -> usize {
    node.config.max_state_size.max(node.config.max_message_size).div_ceil(1024)
}

/// A forwarding task's place in [`NodeLocal::pumps`], for as long as it runs.
struct RunningPump(Rc<Latest<usize>>);

impl Drop for RunningPump {
    fn drop(&mut self) {
        self.0.modify(|running| *running -= 1);
    }
}
