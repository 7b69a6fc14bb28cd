//! The simulated devices and operators, and the record of their connections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use actix_memberlist::testing::Replica;
use memberlist_tests::campaign::{Arena, Ledger, Outcome, narrate, pick, spawn};
use memberlist_tests::ms;
use rand::RngExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{App, Check, IDS};

/// The state of a socket that its device no longer uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OldSocket {
    Closed,
    /// The socket stays open and silent, as after a loss of power or of the mobile network.
    Abandoned,
}

#[derive(Default)]
struct Device {
    /// The number of the newest connection.
    newest: usize,
    /// Ends the use of the newest connection.
    disconnect: Option<oneshot::Sender<OldSocket>>,
    /// The connections that a replica is serving.
    served: BTreeSet<usize>,
    /// Whether the newest connection was opened because the gateway had closed its predecessor by mistake.
    follows_mistake: bool,
}

pub struct Fleet {
    pub arena: Arena,
    pub has_wrong_clock: Cell<bool>,
    devices: [RefCell<Device>; IDS.len()],
    /// The commands, by device.
    pub commands: Ledger<usize>,
}

/// Lists a connection as served, until its task ends or is killed.
struct Served {
    fleet: Rc<Fleet>,
    device: usize,
    connection: usize,
}

impl Drop for Served {
    fn drop(&mut self) {
        self.fleet.devices[self.device].borrow_mut().served.remove(&self.connection);
    }
}

impl Fleet {
    pub fn new(arena: Arena) -> Rc<Self> {
        let commands = Ledger::new(arena.clone());
        Rc::new(Self { arena, has_wrong_clock: Cell::new(false), devices: Default::default(), commands })
    }

    pub async fn reconnect_in_burst(self: &Rc<Self>, device: usize) {
        let count = self.arena.rng().random_range(1..=5);
        for _ in 0..count {
            let old_socket = pick(&mut self.arena.rng(), &[OldSocket::Closed, OldSocket::Abandoned]);
            self.disconnect(device, old_socket);
            self.devices[device].borrow_mut().follows_mistake = false;
            self.connect(device);

            let max_gap = pick(&mut self.arena.rng(), &[0, 10, 500, 500]);
            let gap = self.arena.rng().random_range(0..=max_gap);
            sleep(ms(gap)).await;
        }
    }

    pub fn disconnect(&self, device: usize, old_socket: OldSocket) {
        if let Some(disconnect) = self.devices[device].borrow_mut().disconnect.take() {
            let _ = disconnect.send(old_socket);
        }
    }

    /// Opens a device's next connection. If the gateway closes it, the device connects again.
    pub fn connect(self: &Rc<Self>, device: usize) {
        let (disconnect, disconnected) = oneshot::channel();
        let mut state = self.devices[device].borrow_mut();
        state.newest += 1;
        state.disconnect = Some(disconnect);
        let connection = state.newest;
        drop(state);

        let (mut socket, gateway_socket) = duplex(4096);
        if let Some(replica) = self.arena.ready_replica() {
            narrate(|| format!("device {device} opens connection {connection} to {}", replica.addr()));
            self.serve(&replica, gateway_socket, device, connection);
        }

        let fleet = self.clone();
        spawn(async move {
            let _ = socket.write_all(format!("{}\n", IDS[device]).as_bytes()).await;
            let until_closed = async {
                fleet.answer_lines(device, &mut socket).await;
                let delay = fleet.arena.rng().random_range(1..500);
                sleep(ms(delay)).await;
            };
            let old_socket = tokio::select! {
                biased;
                old_socket = disconnected => old_socket,
                () = until_closed => return fleet.connect(device),
            };

            if old_socket == Ok(OldSocket::Abandoned) {
                fleet.arena.count("abandoned sockets");
                let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
            }
        });
    }

    fn serve(self: &Rc<Self>, replica: &Replica, socket: DuplexStream, device: usize, connection: usize) {
        self.devices[device].borrow_mut().served.insert(connection);
        let served = Served { fleet: self.clone(), device, connection };

        let App { devices, shutdown, .. } = replica.app();
        let latency = ms(self.arena.rng().random_range(0..30));
        replica.spawn(async move {
            sleep(latency).await;
            let result = devices.serve(socket, shutdown.close_stream()).await;
            narrate(|| format!("connection {connection} of device {device} ends: {result:?}"));
            if result.is_err_and(|error| error.to_string().contains("has a newer connection")) {
                served.fleet.record_replacement(device, connection);
            }
            drop(served);
        });
    }

    fn record_replacement(&self, device: usize, connection: usize) {
        self.arena.count("replaced connections");
        let mut state = self.devices[device].borrow_mut();
        if connection != state.newest {
            return;
        }

        self.arena.count("newest connections closed");
        if !self.has_wrong_clock.get() || state.follows_mistake {
            self.arena
                .fail(Check::NewestStaysOpen, format!("device {device} lost its connection {connection}"));
        }
        state.follows_mistake = true;
    }

    /// Runs and answers the gateway's commands until the gateway closes the socket.
    async fn answer_lines(&self, device: usize, socket: &mut DuplexStream) {
        let mut lines = BufReader::new(socket).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            if let Some(command) = line.strip_prefix("run ") {
                self.commands.note_run(command.parse().unwrap(), &device);
            }

            sleep(ms(2)).await;
            let _ = lines.get_mut().write_all(format!("did {line}\n").as_bytes()).await;
        }
    }

    /// Sends commands from random replicas to random devices. Never returns.
    pub async fn send_commands(self: &Rc<Self>) {
        loop {
            let device = self.arena.rng().random_range(0..IDS.len());
            if let Some(replica) = self.arena.ready_replica() {
                let fleet = self.clone();
                let app = replica.app();
                replica.spawn(async move { drop(fleet.send_command(&app, device).await) });
            }
            sleep(ms(50)).await;
        }
    }

    async fn send_command(&self, app: &App, device: usize) -> Result<(), String> {
        let command = self.commands.begin(device);
        let result = app.devices.send(IDS[device], &command.to_string()).await;
        self.commands.end(command, if result.is_ok() { Outcome::Acknowledged } else { Outcome::Unknown });

        let answer = result.map_err(|error| error.to_string())?;
        if answer != format!("did run {command}") {
            self.arena.fail(Check::OwnAnswer, format!("command {command} for device {device} got: {answer}"));
        }
        Ok(())
    }

    /// Checks that the replicas serve only the newest socket of each device.
    pub fn audit_sockets(&self) {
        for (device, state) in self.devices.iter().enumerate() {
            let mut state = state.borrow_mut();
            state.follows_mistake = false;
            if state.served != BTreeSet::from([state.newest]) {
                let Device { newest, served, .. } = &*state;
                self.arena.fail(
                    Check::OneConnection,
                    format!("device {device} has {served:?} instead of {newest}"),
                );
            }
        }
    }

    /// Checks that each replica lists one entry for each device. Only the newest connection answers commands.
    pub async fn audit_entries(&self) {
        for replica in self.arena.cluster.replicas() {
            let app: App = replica.app();
            let entries = app.services.list("device/*").unwrap();
            if entries.len() != IDS.len() {
                self.arena.fail(Check::OneConnection, format!("{} lists {entries:?}", replica.addr()));
            }

            for device in 0..IDS.len() {
                if let Err(error) = self.send_command(&app, device).await {
                    self.arena.fail(Check::CommandsSucceed, format!("device {device}: {error}"));
                }
            }
        }
    }
}
