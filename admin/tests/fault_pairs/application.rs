//! The parts of an application that a host runs if a cause needs them. Each can be made faulty, and repaired.

use std::cell::Cell;
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::tls::TlsUse;
use actix_memberlist::{Cluster, ClusterBuilder, MapOptions, PeerMessage, Tls};
use actix_memberlist_services::Services;
use memberlist_tests::secs;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const DAY: Duration = secs(86_400);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Part {
    /// A map whose disk becomes full.
    SavedMap,
    /// A map that grows to 85 % of its limit.
    GrowingMap,
    /// A map that is written to, and its copy with a limit that the writes exceed.
    Original,
    SmallCopy,
    /// Keyed actors whose only host stops hosting.
    Carts,
    /// A certificate that is about to expire.
    Certificate,
}

#[derive(Clone, Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Cart;

impl Actor for Cart {
    type Context = Context<Self>;
}

impl Handler<Self> for Cart {
    type Result = ();
    fn handle(&mut self, _: Self, _: &mut Context<Self>) {}
}

/// A part on one host. It outlives the host's processes.
#[derive(Clone)]
pub(super) struct Installed {
    pub part: Part,
    pub is_faulty: Rc<Cell<bool>>,
    tls: Option<Tls>,
}

impl Installed {
    pub(super) fn new(part: Part) -> Self {
        Self {
            part,
            is_faulty: Rc::default(),
            tls: (part == Part::Certificate).then(|| certificate(90 * DAY)),
        }
    }

    pub(super) fn configure(&self, builder: ClusterBuilder) -> ClusterBuilder {
        let Some(tls) = &self.tls else { return builder };
        // The peers have no certificates.
        tls.set_use(TlsUse::Allowed);
        builder.tls(tls.clone())
    }

    /// Runs the part for as long as its process runs.
    pub(super) async fn run(self, node: Cluster) {
        let disk = MemoryStore::new();
        let options = MapOptions::new();
        let (name, options, faulty_len) = match self.part {
            Part::SavedMap => ("saved", options.persist_in_memory(disk.clone()), 1),
            Part::GrowingMap => ("growing", options.max_bytes(1_000_000), 850_000),
            Part::Original => ("copied", options, 200_000),
            Part::SmallCopy => ("copied", options.max_bytes(100_000), 0),
            Part::Carts => return self.lose_a_cart(node).await,
            Part::Certificate => return self.follow_certificate().await,
        };
        let map = node.shared_map_with::<u8, Vec<u8>>(name, options).await.unwrap();
        if self.part == Part::SmallCopy {
            return;
        }

        let mut was_faulty = None;
        loop {
            let is_faulty = self.is_faulty.get();
            if was_faulty != Some(is_faulty) {
                was_faulty = Some(is_faulty);
                disk.fail(is_faulty.then_some(ErrorKind::StorageFull));
                let len = if is_faulty { faulty_len } else { 0 };
                // This fails only while the node leaves, and the next process repeats the write.
                let _ = map.insert(0, vec![0; len]);
            }
            sleep(secs(1)).await;
        }
    }

    async fn becomes(&self, is_faulty: bool) {
        while self.is_faulty.get() != is_faulty {
            sleep(secs(1)).await;
        }
    }

    async fn lose_a_cart(self, node: Cluster) {
        let services = Services::start(&node).await.unwrap();
        let carts = services.keyed("cart", async |_| Ok(Cart)).handles::<Cart>();
        let carts = carts.resume_after_move().start().unwrap();
        self.becomes(true).await;
        self.is_faulty.set(false);
        carts.at("ann").ask(&Cart, secs(20)).await.unwrap();
        carts.stop_hosting().await;
    }

    async fn follow_certificate(self) {
        for is_faulty in [true, false] {
            self.becomes(is_faulty).await;
            let time_left = if is_faulty { DAY } else { 90 * DAY };
            self.tls.as_ref().unwrap().replace(&certificate(time_left));
        }
    }
}

fn certificate(time_left: Duration) -> Tls {
    let mut params = CertificateParams::new(["shop.internal".to_owned()]).unwrap();
    let key = KeyPair::generate().unwrap();
    params.not_after = date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap() + time_left;
    let pem = params.self_signed(&key).unwrap().pem();
    Tls::from_pem("shop.internal", pem.as_bytes(), key.serialize_pem().as_bytes(), pem.as_bytes()).unwrap()
}
