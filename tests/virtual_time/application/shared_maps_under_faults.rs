//! Shared maps, sets, cells and counters under seeded partitions, packet loss and node replacements. All
//! nodes must converge to the state of a single process that made all the writes. Most seeds use no option.

use std::collections::{BTreeMap, BTreeSet};

use actix_memberlist::network::memory::Link;
use actix_memberlist::{Cluster, Config, MapOptions, SharedCell, SharedCounter, SharedMap, SharedSet};
use memberlist_tests::campaign::{narrate, seeds};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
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
    async fn open(node: usize, cluster: &Cluster, options: &MapOptions) -> Self {
        Self {
            node,
            map: cluster.shared_map_with("map", options.clone()).await.unwrap(),
            set: cluster.shared_set_with("set", options.clone()).await.unwrap(),
            cell: cluster.shared_cell_with("cell", options.clone()).await.unwrap(),
            counter: cluster.shared_counter_with("counter", options.clone()).await.unwrap(),
        }
    }

    fn read(&self) -> Model {
        let map = self.map.to_vec().into_iter().collect();
        let set = self.set.to_vec().into_iter().collect();
        Model { map, set, cell: self.cell.get(), counter: self.counter.get() }
    }

    /// Applies one random write to this node and to the model.
    fn write(&self, model: &mut Model, rng: &mut Xoshiro256PlusPlus) {
        let key = rng.random_range(0..30);
        let value = rng.random();
        match rng.random_range(0..6) {
            0 => {
                self.map.insert(key, value).unwrap();
                model.map.insert(key, value);
            }
            1 => {
                self.map.remove(&key).unwrap();
                model.map.remove(&key);
            }
            2 => {
                self.set.insert(key).unwrap();
                model.set.insert(key);
            }
            3 => {
                self.set.remove(&key).unwrap();
                model.set.remove(&key);
            }
            4 => {
                self.cell.set(value).unwrap();
                model.cell = Some(value);
            }
            _ => {
                let amount = i64::from(key) - 10;
                self.counter.add(amount).unwrap();
                model.counter += amount;
            }
        }
    }
}

async fn run(run_seed: u64) {
    let rng = &mut Xoshiro256PlusPlus::seed_from_u64(run_seed);
    let mut config = Config::lan();
    let mut options = MapOptions::new();
    let has_options = rng.random_ratio(1, 3);
    if has_options {
        // Long partitions then outlast the retention of tombstones.
        config.dead_retention = secs(20);
        options = [options.clone().with_readiness_check(), options.max_bytes(64 << 10)]
            .choose(rng)
            .unwrap()
            .clone();
    }
    narrate(|| format!("retention {:?}, {options:?}", config.dead_retention));

    let mut world = World::new(run_seed, config).unrecorded();
    world.start(rng.random_range(2..8)).await;
    world.meet().await;
    let mut replicas = Vec::new();
    for (i, node) in world.nodes.iter().enumerate() {
        replicas.push(Values::open(i, node, &options).await);
    }

    let mut model = Model::default();
    for round in 0..3 {
        replicas.shuffle(rng);
        write_during_partition(&world, &replicas, &mut model, rng).await;
        // These nodes have no seeds, through which they would find the members that they have forgotten.
        if has_options {
            for values in &replicas[1..] {
                world.join_to(values.node, replicas[0].node).await;
            }
        }
        wait_for_convergence(&world, &replicas, &model).await;
        for values in &replicas {
            assert_eq!(values.read(), model, "round {round}, node {}", values.node);
        }

        // As in a deploy, a node writes, leaves immediately, and is replaced.
        let old = replicas.swap_remove(0);
        for _ in 0..5 {
            old.counter.add(1).unwrap();
            model.counter += 1;
        }
        world.nodes[old.node].leave(secs(5)).await.unwrap();
        world.kill(old.node).await;

        let i = world.nodes.len();
        world.add(world.builder(i).seeds(seed(replicas[0].node))).await;
        let new = Values::open(i, &world.nodes[i], &options).await;
        assert_eq!(new.read(), model, "round {round}: the new node");
        assert!(world.nodes[i].readiness().is_ready(), "round {round}: {}", world.nodes[i].readiness());
        replicas.push(new);
    }
}

/// Partitions the replicas, makes 100 random writes, and heals the network.
async fn write_during_partition(
    world: &World,
    replicas: &[Values],
    model: &mut Model,
    rng: &mut Xoshiro256PlusPlus,
) {
    let addrs: Vec<_> = replicas.iter().map(|values| addr(values.node)).collect();
    let (side, other_side) = addrs.split_at(rng.random_range(0..addrs.len()));
    let loss = [0.0, 0.2][rng.random_range(0..2)];
    // The partition is either too short to be detected, or long enough for each side to declare the other dead.
    let write_interval = [ms(10), ms(100), secs(1)][rng.random_range(0..3)];
    narrate(|| {
        format!("{side:?} partitioned from {other_side:?} for {:?}, loss {loss}", write_interval * 100)
    });
    world.network.set_default(Link::lossy(loss));
    world.network.partition(side, other_side);

    // The resets may reach the other side only after its additions.
    for values in replicas {
        if rng.random_ratio(1, 4) {
            values.counter.clear().unwrap();
            model.counter = 0;
        }
    }
    for _ in 0..100 {
        let writer = &replicas[rng.random_range(0..replicas.len())];
        writer.write(model, rng);
        sleep(write_interval).await;
    }

    world.network.heal();
    world.network.set_default(Link::default());
}

/// Waits for at most three minutes until all replicas see each other and equal the model.
async fn wait_for_convergence(world: &World, replicas: &[Values], model: &Model) {
    let sees_all = |values: &Values| world.nodes[values.node].view().alive_count() == replicas.len();
    let equals_model = |values: &Values| values.read() == *model;
    let has_converged = |_: &World| replicas.iter().all(sees_all) && replicas.iter().all(equals_model);
    let elapsed = world.wait_until(secs(180), has_converged).await;
    narrate(|| format!("converged after {elapsed:?}"));
}

#[test]
fn shared_values_converge_to_the_last_write_after_partitions() {
    seeds(0..20).run(|seed| paused(run(seed)));
}
