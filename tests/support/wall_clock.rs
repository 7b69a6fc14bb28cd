//! An in-memory network whose wall clock a test can step, or make panic.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use actix_memberlist::network::memory::MemoryNetwork;
use actix_memberlist::network::{Binding, Network};

/// One node's network, with a separate wall clock. Clones share the clock.
#[derive(Clone)]
pub struct WallClock {
    network: MemoryNetwork,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    ahead: Duration,
    behind: Duration,
    readings_until_panic: Option<usize>,
}

impl WallClock {
    /// Creates a clock that initially shows the network's time.
    pub fn new(network: &MemoryNetwork) -> Self {
        Self { network: network.clone(), state: Arc::default() }
    }

    /// Steps the clock forwards.
    pub fn step_forwards(&self, step: Duration) {
        self.state.lock().expect("lock poisoned").ahead += step;
    }

    /// Steps the clock backwards.
    pub fn step_backwards(&self, step: Duration) {
        self.state.lock().expect("lock poisoned").behind += step;
    }

    /// Makes the clock panic once, after `readings` successful reads.
    pub fn panic_after(&self, readings: usize) {
        self.state.lock().expect("lock poisoned").readings_until_panic = Some(readings);
    }
}

impl Network for WallClock {
    fn bind(&self, addr: SocketAddr) -> Binding {
        self.network.bind(addr)
    }

    fn time_of_day(&self) -> SystemTime {
        let mut state = self.state.lock().expect("lock poisoned");
        let is_due = state.readings_until_panic == Some(0);
        state.readings_until_panic = state.readings_until_panic.and_then(|left| left.checked_sub(1));
        let time = self.network.time_of_day() + state.ahead - state.behind;
        drop(state);
        assert!(!is_due, "injected panic in the wall clock");
        time
    }
}
