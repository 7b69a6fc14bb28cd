//! Firewalls, pauses, proxy restarts and idle timeouts that must never get a live member declared dead.

use actix_memberlist::MemberState::Alive;
use actix_memberlist::testing::memory::Firewall;
use memberlist_tests::networks::Environment::{Mesh, MeshTcpOnly, Plain, TcpOnly, UdpBlocked};
use memberlist_tests::networks::{Disturbance, Environment};
use memberlist_tests::{addr, ms, paused, secs};
use tokio::time::sleep;

use super::{Events, cluster, seeds_for};

const ENVIRONMENTS: &[Environment] = &[Plain, TcpOnly, UdpBlocked, Mesh, MeshTcpOnly];

const SIZES: &[usize] = &[2, 3, 4, 5];

/// Disturbs one member. Fails if any member is declared dead or remains suspected.
async fn survive(
    disturbance: Disturbance,
    environment: Environment,
    nodes: usize,
    seed: u64,
) -> Result<(), String> {
    let world = cluster(environment, nodes, seed).await;
    let events = Events::record(&world);
    disturbance.run(&world.network, addr(seed as usize % nodes)).await;
    sleep(secs(10)).await;
    if let Some(death) = events.false_death(&[]) {
        return Err(death);
    }
    let all_alive = (0..nodes).all(|of| world.all_hold(0..nodes, of, Alive));
    if all_alive { Ok(()) } else { Err(world.disagreements(nodes)) }
}

fn assert_harmless(disturbance: Disturbance, environments: &[Environment], sizes: &[usize]) {
    for &environment in environments.iter().filter(|environment| disturbance.applies_to(**environment)) {
        for &nodes in sizes {
            for seed in seeds_for(nodes) {
                if let Err(why) = paused(survive(disturbance, environment, nodes, seed)) {
                    panic!("{disturbance:?}, {environment:?}, {nodes} nodes: {why}");
                }
            }
        }
    }
}

#[test]
fn icmp_reject_for_2_s_causes_no_death() {
    assert_harmless(Disturbance::Reject(Firewall::Icmp, secs(2)), ENVIRONMENTS, SIZES);
}

#[test]
fn tcp_reset_reject_for_2_s_causes_no_death_among_two_or_three_members() {
    assert_harmless(Disturbance::Reject(Firewall::TcpReset, secs(2)), ENVIRONMENTS, &[2, 3]);
}

/// The sidecar turns the firewall's reset into a FIN, as if the peer had crashed.
#[test]
fn tcp_reset_reject_during_a_keepalive_in_a_mesh_causes_no_death() {
    for delay in 24..30 {
        paused(async {
            let world = cluster(Mesh, 2, 0).await;
            let events = Events::record(&world);
            sleep(secs(delay)).await;
            Disturbance::Reject(Firewall::TcpReset, secs(2)).run(&world.network, addr(1)).await;
            sleep(secs(10)).await;
            assert_eq!(events.false_death(&[]), None, "after {delay} s");
        });
    }
}

#[test]
fn pause_for_2_s_causes_no_death() {
    assert_harmless(Disturbance::Pause(secs(2)), ENVIRONMENTS, SIZES);
}

#[test]
fn sidecar_restart_within_2_s_causes_no_death() {
    for downtime in [ms(50), secs(2)] {
        assert_harmless(Disturbance::SidecarRestart(downtime), ENVIRONMENTS, SIZES);
    }
}

#[test]
fn idle_resets_cause_no_death() {
    assert_harmless(Disturbance::IdleResets(ms(300)), &[Plain, TcpOnly, MeshTcpOnly], &[2, 4]);
    assert_harmless(Disturbance::IdleResets(secs(5)), &[Plain, Mesh, UdpBlocked], &[3]);
}

#[test]
fn disturbances_cause_no_death_among_60_members() {
    assert_harmless(Disturbance::Reject(Firewall::Icmp, secs(2)), &[Plain, TcpOnly], &[60]);
    assert_harmless(Disturbance::Pause(secs(2)), &[Mesh], &[60]);
    assert_harmless(Disturbance::SidecarRestart(secs(2)), &[Mesh, MeshTcpOnly], &[60]);
}

#[test]
fn simultaneous_restart_of_all_sidecars_causes_no_death() {
    for environment in [Mesh, MeshTcpOnly] {
        for (nodes, seed) in SIZES.iter().flat_map(|&nodes| seeds_for(nodes).map(move |seed| (nodes, seed))) {
            paused(async {
                let world = cluster(environment, nodes, seed).await;
                let events = Events::record(&world);
                let restart = |i| Disturbance::SidecarRestart(secs(2)).run(&world.network, addr(i));
                futures_util::future::join_all((0..nodes).map(restart)).await;
                sleep(secs(10)).await;
                assert_eq!(events.false_death(&[]), None, "{environment:?}, {nodes} nodes, seed {seed}");
            });
        }
    }
}
