//! Seed discovery: sources of seeds that a node queries for as long as it runs.
//!
//! A single attempt to join a list of seeds fails if the seeds start later than the node, or if they move.
//! The node therefore queries its *sources* repeatedly, and joins the seeds that are not yet members:
//!
//! - at startup;
//! - at short intervals while the node has no peers;
//! - every [`Config::discover_interval`](crate::Config::discover_interval) after it has joined, so that a
//!   partition heals.
//!
//! When the last seed of a source leaves or fails, some members query the source every second for ten
//! minutes, so that they find a restarted seed quickly.
//!
//! ```
//! use actix_memberlist::discover::{Discover, FromDns, FromFile, Seeds};
//! use actix_memberlist::{Cluster, Config};
//!
//! /// A custom source, such as a client of a service registry.
//! struct Registry {
//!     entries: Vec<String>,
//! }
//!
//! impl Discover for Registry {
//!     fn seeds(&mut self) -> Seeds<'_> {
//!         Box::pin(async move { Ok(self.entries.clone()) })
//!     }
//! }
//!
//! # actix::System::new().block_on(async {
//! let node = Cluster::builder("a")
//!     .config(Config::local())
//!     .bind_addr("127.0.0.1:0")
//!     .seeds(["127.0.0.1:7946", "_gossip._tcp.shop.example"])
//!     .seeds(FromDns::new("shop.example:7946"))
//!     .seeds(FromFile::new("/etc/shop/seeds"))
//!     .seeds(Registry { entries: vec!["127.0.0.1:7947".into()] })
//!     .start()
//!     .await?;
//! node.shutdown().await;
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! # }).unwrap();
//! ```
//!
//! Every source except a fixed list or a DNS name runs on its own thread, so a source that blocks or panics
//! does not affect the node or other sources. A query times out after
//! [`Config::join_timeout`](crate::Config::join_timeout). After a timeout or a panic, the source is queried
//! again later. When the node shuts down, the pending future is dropped and the thread exits. A blocked
//! thread exits as soon as the blocking call returns.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use memberlist_protocol::config::address::Seed;
use memberlist_protocol::util::text;

mod command;
mod file;
mod lines;
pub(crate) mod pace;
mod search;
mod seed_watch;
mod source_thread;

pub use command::FromCommand;
pub use file::FromFile;
pub(crate) use search::{RunningSource, SeedSource, spawn_search};

#[cfg(feature = "dns")]
pub use crate::joining::resolve::DnsResolver;
pub use crate::joining::resolve::{Resolver, Resolving, SystemResolver};
pub use crate::public_types::errors::{JoinError, Refusal};
pub use crate::public_types::join_state::{JoinState, Joined};
pub use crate::runtime::refused_peers::RefusedPeer;

/// Maximum number of seed sources per node.
pub(crate) const MAX_SOURCES: usize = 16;

/// Maximum number of seeds that the node uses from one query of a seed source. Further seeds are dropped, and
/// the drop counter `too_many_seeds` is incremented.
pub(crate) const MAX_SEEDS: usize = 1024;

/// The future returned by [`Discover::seeds`].
pub type Seeds<'a> = Pin<Box<dyn Future<Output = io::Result<Vec<String>>> + Send + 'a>>;

/// A source of seeds, which are the addresses through which a node joins a cluster. Each string that the
/// source returns holds one or more seeds, in any format that [`Seed`] accepts.
pub trait Discover: Send + 'static {
    /// Returns the current seeds. At most 1,024 are used.
    ///
    /// The node calls this method repeatedly but never concurrently, on a dedicated thread with a tokio
    /// runtime. The future is dropped when it times out or the node shuts down.
    ///
    /// # Errors
    /// The node logs any error and queries the source again later.
    fn seeds(&mut self) -> Seeds<'_>;

    /// Returns this source's seeds if they never change, or `None` otherwise. The node does not start a
    /// thread for a source with fixed seeds.
    ///
    /// The builder calls this method once, when the source is added. Even with fixed seeds, the node resolves
    /// host names again each time it searches for seeds.
    fn fixed(&self) -> Option<Vec<String>> {
        None
    }

    /// Returns the name of this source for logs and for [`JoinState::Alone`](crate::discover::JoinState::Alone).
    ///
    /// The name should describe the configuration, such as `the file /etc/shop/seeds`, and must not contain
    /// secrets. The builder calls this method once. The default is based on the type name.
    #[doc(alias = "name")]
    fn called(&self) -> String {
        let full_name = std::any::type_name::<Self>();
        let without_generics = full_name.split('<').next().unwrap_or_default();
        let short_name = without_generics.rsplit("::").next().unwrap_or_default();
        format!("the source {short_name}")
    }
}

fn describe_list(seeds: &[String]) -> String {
    let noun = if seeds.len() == 1 { "the seed" } else { "the list" };
    let escaped_seeds = seeds.iter().map(|seed| text::name(seed));
    format!("{noun} {}", text::list(escaped_seeds))
}

fn seeds_of_list<S: ToString>(seeds: &[S]) -> Vec<String> {
    seeds.iter().map(ToString::to_string).collect()
}

/// Splits a string of seeds separated by commas or spaces, such as the value of an environment variable.
fn seeds_of_string(seeds: &str) -> Vec<String> {
    Seed::split(seeds).map(str::to_owned).collect()
}

fn seeds_of_addr(addr: &SocketAddr) -> Vec<String> {
    vec![addr.to_string()]
}

/// Implements `Discover` for a type that holds a fixed list of seeds. `$to_seeds` is the function that extracts the
/// seeds from a value. For an array, `$len` names the parameter for its length.
macro_rules! impl_fixed_source {
    ($source:ty, $to_seeds:ident $(, const $len:ident)?) => {
        impl$(<const $len: usize>)? Discover for $source {
            fn seeds(&mut self) -> Seeds<'_> {
                let seeds = $to_seeds(self);
                Box::pin(std::future::ready(Ok(seeds)))
            }

            fn fixed(&self) -> Option<Vec<String>> {
                Some($to_seeds(self))
            }

            fn called(&self) -> String {
                describe_list(&$to_seeds(self))
            }
        }
    };
}

impl_fixed_source!(Vec<String>, seeds_of_list);
impl_fixed_source!(Vec<&'static str>, seeds_of_list);
impl_fixed_source!(Vec<SocketAddr>, seeds_of_list);
impl_fixed_source!(Vec<Seed>, seeds_of_list);
impl_fixed_source!([String; N], seeds_of_list, const N);
impl_fixed_source!([&'static str; N], seeds_of_list, const N);
impl_fixed_source!([SocketAddr; N], seeds_of_list, const N);
impl_fixed_source!(&'static [&'static str], seeds_of_list);
impl_fixed_source!(String, seeds_of_string);
impl_fixed_source!(&'static str, seeds_of_string);
impl_fixed_source!(SocketAddr, seeds_of_addr);

/// A seed source that resolves a DNS name: `host`, `host:port` or `_service._proto.domain`.
///
/// The node's [`Resolver`](crate::discover::Resolver) looks up the name again for each search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FromDns(
    /// The name as a fixed list of one seed, which is itself a source.
    [String; 1],
);

impl FromDns {
    /// Creates a seed source that resolves the DNS name `name`.
    pub fn new(name: impl Into<String>) -> Self {
        Self([name.into()])
    }
}

impl Discover for FromDns {
    fn seeds(&mut self) -> Seeds<'_> {
        self.0.seeds()
    }

    fn fixed(&self) -> Option<Vec<String>> {
        self.0.fixed()
    }

    fn called(&self) -> String {
        let Self([name]) = self;
        format!("the name {}", text::name(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_name_shows_its_configuration() {
        struct Registry<T>(T);
        impl<T: Send + 'static> Discover for Registry<T> {
            fn seeds(&mut self) -> Seeds<'_> {
                Box::pin(std::future::ready(Ok(Vec::new())))
            }
        }
        let addr = SocketAddr::from(([10, 0, 0, 1], 9));
        for (called, expected) in [
            (["a:1", "b\n"].called(), "the list a:1 and b\\n"),
            (vec!["a".to_owned(); 7].called(), "the list a, a, a, a, a and 2 more"),
            ("a:1, b".called(), "the list a:1 and b"),
            ("a:1".to_owned().called(), "the seed a:1"),
            (addr.called(), "the seed 10.0.0.1:9"),
            (FromDns::new("shop.example").called(), "the name shop.example"),
            (FromFile::new("/etc/shop/seeds").called(), "the file /etc/shop/seeds"),
            (FromCommand::new("find-nodes").arg("--token=secret").called(), "the command find-nodes"),
            (Registry(Vec::<u8>::new()).called(), "the source Registry"),
        ] {
            assert_eq!(called, expected);
        }
    }

    #[test]
    fn fixed_sources_are_lists_and_names_but_not_files() {
        assert_eq!(["a"].fixed(), Some(vec!["a".to_owned()]));
        assert_eq!(vec!["a".to_owned()].fixed(), Some(vec!["a".to_owned()]));
        assert_eq!("a:1, b\tc,\n".fixed(), Some(["a:1", "b", "c"].map(str::to_owned).to_vec()));
        assert_eq!(String::new().fixed(), Some(Vec::new()), "an unset variable yields no seeds");
        let addr = SocketAddr::from(([10, 0, 0, 1], 9));
        assert_eq!(
            (addr.fixed(), [addr].fixed()),
            (Some(vec!["10.0.0.1:9".into()]), Some(vec!["10.0.0.1:9".into()]))
        );
        assert_eq!(FromDns::new("a:1").fixed(), Some(vec!["a:1".to_owned()]));
        assert_eq!(FromFile::new("a").fixed(), None);
    }
}
