//! Shared maps, sets, cells and counters under seeded partitions, packet loss and node replacements. All
//! nodes must converge to the state of a single process that made all the writes.

use std::collections::{BTreeMap, BTreeSet};

use actix_memberlist::network::memory::Link;
use actix_memberlist::{Cluster, Config, SharedCell, SharedCounter, SharedMap, SharedSet};
use memberlist_tests::campaign::{narrate, seeds};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

/// The expected contents of the four values.
#[derive(Debug, Default, PartialEq)]
struct Model {
    map: BTreeMap<u8, u32>,
    set: BTreeSet<u8>,
    cell: Option<u32>,
    counter: i64,
}

/// The four values on one node.
struct Values {
    node: usize,
    map: SharedMap<u8, u32>,
    set: SharedSet<u8>,
    cell: SharedCell<u32>,
    counter: SharedCounter,
}

impl Values {
    async fn open(node: usize, cluster: &Cluster) -> Self {
        Self {
            node,
            map: cluster.shared_map("map").await.unwrap(),
            set: cluster.shared_set("set").await.unwrap(),
            cell: cluster.shared_cell("cell").await.unwrap(),
            counter: cluster.shared_counter("counter").await.unwrap(),
        }
    }

    fn read(&self) -> Model {
        let (map, set) = (self.map.to_vec().into_iter().collect(), self.set.to_vec().into_iter().collect());
        Model { map, set, cell: self.cell.get(), counter: self.counter.get() }
    }

    /// Applies one random write to this node and to the model.
    fn write(&self, model: &mut Model, rng: &mut Xoshiro256PlusPlus) {
        let (key, value) = (rng.random_range(0..30), rng.random());
        let written = match rng.random_range(0..6) {
            0 => self.map.insert(key, value).map(|()| _ = model.map.insert(key, value)),
            1 => self.map.remove(&key).map(|()| _ = model.map.remove(&key)),
            2 => self.set.insert(key).map(|()| _ = model.set.insert(key)),
            3 => self.set.remove(&key).map(|()| _ = model.set.remove(&key)),
            4 => self.cell.set(value).map(|()| model.cell = Some(value)),
            _ => self.counter.add(i64::from(key) - 10).map(|()| model.counter += i64::from(key) - 10),
        };
        written.unwrap();
    }
}

async fn run(run_seed: u64) {
    let rng = &mut Xoshiro256PlusPlus::seed_from_u64(run_seed);
    let mut world = World::new(run_seed, Config::lan()).unrecorded();
    world.start(rng.random_range(2..8)).await;
    world.meet().await;
    let (mut all, mut model) = (Vec::new(), Model::default());
    for (i, node) in world.nodes.iter().enumerate() {
        all.push(Values::open(i, node).await);
    }
    for round in 0..3 {
        all.shuffle(rng);
        let addrs: Vec<_> = all.iter().map(|values| addr(values.node)).collect();
        let (one, other) = addrs.split_at(rng.random_range(0..addrs.len()));
        // The partition is either too short to be detected, or long enough for each side to declare the other
        // dead.
        let (loss, step) =
            ([0.0, 0.2][rng.random_range(0..2)], [ms(10), ms(100), secs(1)][rng.random_range(0..3)]);
        narrate(|| format!("{one:?} partitioned from {other:?} for {:?}, loss {loss}", step * 100));
        world.network.set_default(Link::lossy(loss));
        world.network.partition(one, other);
        for _ in 0..100 {
            all[rng.random_range(0..all.len())].write(&mut model, rng);
            sleep(step).await;
        }
        world.network.heal();
        world.network.set_default(Link::default());
        let is_whole =
            |world: &World| all.iter().all(|v| world.nodes[v.node].view().alive_count() == all.len());
        let took = world
            .wait_until(secs(180), |world| is_whole(world) && all.iter().all(|v| v.read() == model))
            .await;
        narrate(|| format!("converged after {took:?}"));
        for values in &all {
            assert_eq!(values.read(), model, "round {round}, node {}", values.node);
        }

        // As in a deploy, a node writes, leaves immediately, and is replaced.
        let old = all.swap_remove(0);
        (0..5).for_each(|_| old.counter.add(1).map(|()| model.counter += 1).unwrap());
        world.nodes[old.node].leave(secs(5)).await.unwrap();
        world.kill(old.node).await;
        let i = world.nodes.len();
        world.add(world.builder(i).seeds(seed(all[0].node))).await;
        all.push(Values::open(i, &world.nodes[i]).await);
        assert_eq!(all[all.len() - 1].read(), model, "round {round}: the new node");
    }
}

#[test]
fn shared_values_converge_to_the_last_write_after_partitions() {
    seeds(0..20).run(|seed| paused(run(seed)));
}
