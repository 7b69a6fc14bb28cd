//! Runs one body of a test through each adapter. The seed of the test selects the adapter, so a test needs at least
//! two seeds. With one seed, it covers only `actix-session`.

use actix_memberlist::testing::TestCluster;

mod actix;
pub mod browser;
pub mod calls;
pub mod site;
mod tower;

/// The session library in front of the store: `actix-session` or `tower-sessions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adapter {
    Actix,
    Tower,
}

impl Adapter {
    pub const ALL: [Self; 2] = [Self::Actix, Self::Tower];

    pub fn of(cluster: &TestCluster) -> Self {
        Self::ALL[cluster.seed() as usize % Self::ALL.len()]
    }
}

/// Returns the case that the seed selects. Two seeds for each case cover all combinations with the adapters.
pub fn case<T: Clone>(cluster: &TestCluster, cases: &[T]) -> T {
    let round = cluster.seed() as usize / Adapter::ALL.len();
    cases[round % cases.len()].clone()
}
