//! The state that stays on the node's thread, where the node's actors and their tasks run. This state
//! survives actor restarts.

use std::cell::{OnceCell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::gossip::Gossip;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::packet::PacketCodec;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::sync::Semaphore;

use crate::context::delivery::QueuedBroadcast;
use crate::context::held_packets::HeldPackets;
use crate::context::packet_streams::PacketStreams;
use crate::context::shared::NodeShared;
use crate::network::Endpoint;
use crate::runtime::tasks::LocalTask;
use crate::runtime::{Core, Latest, Restarts, now};
use crate::security::keyring::CurrentCredentials;
use crate::supervisor::Supervisor;

/// The total memory budget for frames that are being read from streams, expressed as a multiple of the
/// maximum frame size.
const STREAM_BODIES: usize = 4;

/// The state of one node that is confined to the node's thread.
pub(crate) struct NodeLocal {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    /// The packet codec, and the version of [`NodeShared::credentials`] that the codec uses. The version is a
    /// counter that increases whenever the credentials change.
    codec: RefCell<(u64, PacketCodec)>,
    pub(crate) endpoint: Arc<dyn Endpoint>,
    /// Packets waiting for a retry because the socket would block.
    pub(crate) held_packets: RefCell<HeldPackets>,
    pub(crate) packet_streams: RefCell<PacketStreams>,
    pub(crate) rng: RefCell<Xoshiro256PlusPlus>,
    pub(crate) supervisor: OnceCell<Supervisor>,
    /// The number of running forwarding tasks. Each task forwards events to one of the application's
    /// subscribers, or messages to one of its handlers.
    pub(crate) pumps: Rc<Latest<usize>>,
    /// The gossip queue that BroadcastQueue manages. Outgoing packets piggyback messages from this queue.
    pub(crate) gossip: RefCell<Gossip<QueuedBroadcast>>,
    /// Limits the memory used by frames that are being read from streams. Each permit represents 1 KiB.
    pub(crate) stream_memory: Semaphore,
    /// The memory for one further body, which a stream takes as a whole. Partly read bodies could otherwise hold all
    /// of `stream_memory`, and wait for each other.
    pub(crate) spare_body: Semaphore,
}

impl NodeLocal {
    pub(crate) fn new(
        shared: Arc<NodeShared>,
        codec: PacketCodec,
        endpoint: Arc<dyn Endpoint>,
        rng: Xoshiro256PlusPlus,
    ) -> Self {
        // Draw from a clone, so that the node's random sequence, and therefore the trace for a given seed, is
        // unaffected.
        let key = rng.clone().random();
        let gossip = Gossip::new(&shared.core.config, codec.overhead(), key, now());
        shared.max_broadcast.store(gossip.max_len(), Relaxed);
        Self {
            codec: RefCell::new((shared.credentials.changes(), codec)),
            endpoint,
            held_packets: RefCell::default(),
            packet_streams: RefCell::new(PacketStreams::new(shared.is_tcp_only)),
            rng: RefCell::new(rng),
            supervisor: OnceCell::new(),
            pumps: Rc::new(Latest::new(0)),
            gossip: RefCell::new(gossip),
            stream_memory: Semaphore::new((STREAM_BODIES - 1) * largest_body(&shared.core)),
            spare_body: Semaphore::new(1),
            core: shared.core.clone(),
            shared,
        }
    }

    /// Returns how much of [`NodeLocal::stream_memory`] the streams from one address may hold, in KiB. The
    /// limit is half of the total.
    pub(crate) fn source_memory(&self) -> usize {
        STREAM_BODIES / 2 * largest_body(&self.core)
    }

    /// Returns the packet codec, updated with the current keys and labels.
    pub(crate) fn codec(&self) -> RefMut<'_, PacketCodec> {
        let mut codec = self.codec.borrow_mut();
        let changes = self.shared.credentials.changes();
        if codec.0 != changes {
            let CurrentCredentials { labels, sealing, keys, .. } = self.shared.credentials.read();
            // Cannot fail, because labels are validated when they are set.
            let _ = codec.1.change(labels, &keys, sealing);
            codec.0 = changes;
        }
        RefMut::map(codec, |(_, codec)| codec)
    }

    /// Records a received ping as evidence that peers can reach this node.
    ///
    /// The ping is ignored unless `target` names the current instance of this node. A sender can know the
    /// instance ID only from its membership table, which also lists this node's advertised address. A ping
    /// with the right instance ID must therefore have been sent to that address.
    pub(crate) fn note_probe(&self, target: &NodeId) {
        if target.run() == self.run() {
            self.core.contact.probed();
        }
    }

    /// Returns this node's instance number, which changes each time the node starts or rejoins the cluster.
    pub(crate) fn run(&self) -> u64 {
        self.core.view.borrow().local().id.run()
    }

    /// Spawns a task that is cancelled when the node stops. A panic in the task is caught and reported.
    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Not generic, so that it is compiled only once.
    fn spawn_boxed(&self, name: &'static str, mut task: LocalTask) {
        let mut closing = self.core.closing.follow();
        if let Some(supervisor) = self.supervisor.get() {
            supervisor.spawn(name, async move {
                tokio::select! {
                    biased;
                    _ = closing.until(|closing| *closing) => {}
                    () = &mut task => {}
                }
            });
        }
    }

    /// Spawns a task like [`spawn`](Self::spawn), and restarts it after each panic.
    pub(crate) fn spawn_restarting(&self, name: &'static str, task: impl AsyncFnMut() + 'static) {
        self.spawn(name, Restarts::new(&self.core, name).run_task(task));
    }

    /// Spawns a task that forwards events or messages to a subscriber or handler. The task may briefly
    /// outlive the node to finish delivering them.
    ///
    /// The future is boxed to avoid monomorphizing the runtime's task code for each event type.
    pub(crate) fn spawn_pump(&self, pump: LocalTask) {
        let Some(supervisor) = self.supervisor.get() else { return };
        self.pumps.modify(|running| *running += 1);
        let running = RunningPump(self.pumps.clone());
        supervisor.spawn("pump", async move {
            pump.await;
            drop(running);
        });
    }
}

/// Returns the maximum frame size, in KiB.
fn largest_body(core: &Core) -> usize {
    core.config.max_state_size.max(core.config.max_message_size).div_ceil(1024)
}

/// A guard that counts a forwarding task in [`NodeLocal::pumps`] while the task runs.
struct RunningPump(Rc<Latest<usize>>);

impl Drop for RunningPump {
    fn drop(&mut self) {
        self.0.modify(|running| *running -= 1);
    }
}
