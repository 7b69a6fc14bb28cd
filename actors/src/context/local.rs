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

use crate::context::held_packets::HeldPackets;
use crate::context::packet_streams::PacketStreams;
use crate::context::queued_broadcast::QueuedBroadcast;
use crate::context::shared::NodeShared;
use crate::network::Endpoint;
use crate::runtime::tasks::LocalTask;
use crate::runtime::{Core, Latest, Restarts, now};
use crate::security::keyring::CurrentCredentials;
use crate::supervisor::Supervisor;

/// The total memory budget for frames that are being read from streams, expressed as a multiple of the
/// maximum frame size. One of these frames is set aside as [`NodeLocal::spare_body`].
const STREAM_MEMORY_FRAMES: usize = 4;

/// The state of one node that is confined to the node's thread.
pub(crate) struct NodeLocal {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    codec: RefCell<CachedCodec>,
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
    /// The memory for one further frame body, which a stream takes as a whole. Without it, partly read bodies could
    /// hold all of `stream_memory`, and wait for each other.
    pub(crate) spare_body: Semaphore,
}

/// The packet codec, which holds a copy of the node's keys and labels.
struct CachedCodec {
    codec: PacketCodec,
    /// The revision of [`NodeShared::credentials`] from which the copy was made.
    revision: u64,
}

impl NodeLocal {
    /// Creates the state, and sets [`NodeShared::max_broadcast`], which depends on the overhead of `codec`.
    pub(crate) fn new(
        shared: Arc<NodeShared>,
        codec: PacketCodec,
        endpoint: Arc<dyn Endpoint>,
        rng: Xoshiro256PlusPlus,
    ) -> Self {
        // Draw from a clone, so that the node's random sequence, and therefore the trace for a given seed, is
        // unaffected.
        let hash_key = rng.clone().random();
        let gossip = Gossip::new(&shared.core.config, codec.overhead(), hash_key, now());
        shared.max_broadcast.store(gossip.max_len(), Relaxed);

        // One frame of the budget is set aside as `spare_body`.
        let stream_memory_kib = (STREAM_MEMORY_FRAMES - 1) * max_frame_kib(&shared.core);
        Self {
            codec: RefCell::new(CachedCodec { codec, revision: shared.credentials.revision() }),
            endpoint,
            held_packets: RefCell::default(),
            packet_streams: RefCell::new(PacketStreams::new(shared.is_tcp_only)),
            rng: RefCell::new(rng),
            supervisor: OnceCell::new(),
            pumps: Rc::new(Latest::new(0)),
            gossip: RefCell::new(gossip),
            stream_memory: Semaphore::new(stream_memory_kib),
            spare_body: Semaphore::new(1),
            core: shared.core.clone(),
            shared,
        }
    }

    /// Returns how much of [`NodeLocal::stream_memory`] the streams from one address may hold, in KiB. The
    /// limit is half of the total.
    pub(crate) fn source_memory(&self) -> usize {
        STREAM_MEMORY_FRAMES / 2 * max_frame_kib(&self.core)
    }

    /// Returns the packet codec, updated with the current keys and labels.
    pub(crate) fn codec(&self) -> RefMut<'_, PacketCodec> {
        let mut cached = self.codec.borrow_mut();
        let revision = self.shared.credentials.revision();
        if cached.revision != revision {
            let CurrentCredentials { labels, sealing, keys } = self.shared.credentials.read();
            // Cannot fail, because labels are validated when they are set.
            let _ = cached.codec.change(labels, &keys, sealing);
            cached.revision = revision;
        }
        RefMut::map(cached, |cached| &mut cached.codec)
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
        // The supervisor is set before the node's actors start.
        let Some(supervisor) = self.supervisor.get() else { return };
        supervisor.spawn(name, async move {
            tokio::select! {
                biased;
                _ = closing.until(|is_closing| *is_closing) => {}
                () = &mut task => {}
            }
        });
    }

    /// Spawns a task like [`spawn`](Self::spawn), and restarts it after each panic.
    pub(crate) fn spawn_restarting(&self, name: &'static str, task: impl AsyncFnMut() + 'static) {
        let restarts = Restarts::new(&self.core, name);
        self.spawn(name, restarts.run_task(task));
    }

    /// Spawns a task that forwards events or messages to a subscriber or handler. The task may briefly
    /// outlive the node to finish delivering them.
    ///
    /// The future is boxed to avoid monomorphizing the runtime's task code for each event type.
    pub(crate) fn spawn_pump(&self, pump: LocalTask) {
        let Some(supervisor) = self.supervisor.get() else { return };
        let running = RunningPump::new(&self.pumps);
        supervisor.spawn("pump", async move {
            pump.await;
            drop(running);
        });
    }
}

/// Returns the maximum frame size, in KiB.
fn max_frame_kib(core: &Core) -> usize {
    let max_bytes = core.config.max_state_size.max(core.config.max_message_size);
    max_bytes.div_ceil(1024)
}

/// A guard that counts a forwarding task in [`NodeLocal::pumps`] while the task runs.
struct RunningPump {
    pumps: Rc<Latest<usize>>,
}

impl RunningPump {
    fn new(pumps: &Rc<Latest<usize>>) -> Self {
        pumps.modify(|count| *count += 1);
        Self { pumps: pumps.clone() }
    }
}

impl Drop for RunningPump {
    fn drop(&mut self) {
        self.pumps.modify(|count| *count -= 1);
    }
}
