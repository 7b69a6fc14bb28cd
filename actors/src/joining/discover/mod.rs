//! Discovery: sources of seeds that a node asks for as long as it runs.
//!
//! A fixed list of seeds fails if they start later than the node, or move. So the node asks its *sources* again: at the
//! start; soon after, as long as it is alone; and every [`Config::discover_interval`](crate::Config::discover_interval)
//! once it has joined, so that the two halves of a partition meet again. It joins the seeds that are not members yet.
//! When the last seed of a source leaves or fails, some members ask the source every second for ten minutes, so that they
//! find a restarted seed quickly.
//!
//! ```
//! use actix_memberlist::{Cluster, Config, discover::{Discover, FromDns, FromFile, Seeds}};
//!
//! /// A custom source: anything that knows addresses.
//! struct Registry { entries: Vec<String> }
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
//!     .bind("127.0.0.1:0".parse()?)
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
//! A source other than a fixed list or a name runs on a thread of its own, so one that blocks or panics affects neither
//! the node nor another source. An answer may take [`Config::join_timeout`](crate::Config::join_timeout); after that, or
//! after a panic, the source is asked again later. When the node ends, so do the pending future and the thread; a thread
//! that is blocked ends as soon as the call returns.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use memberlist_protocol::util::text::{list, name};

mod command;
mod file;
mod lines;
pub(crate) mod pace;
mod search;
mod seed_watch;
mod source_thread;

use memberlist_protocol::config::address::Seed;

pub use command::FromCommand;
pub use file::FromFile;
pub(crate) use search::{RunningSource, SeedSource, spawn_search};

/// The most sources of one node.
pub(crate) const MAX_SOURCES: usize = 16;

/// The most seeds that are used of one answer; the rest is counted as `too_many_seeds`.
pub(crate) const MAX_SEEDS: usize = 1024;

/// A pending answer of a source.
pub type Seeds<'a> = Pin<Box<dyn Future<Output = io::Result<Vec<String>>> + Send + 'a>>;

/// A source of seeds, in the forms of [`Seed`], one or several to a text.
pub trait Discover: Send + 'static {
    /// The current seeds; at most 1,024 are used. This is called repeatedly, one call at a time, on a thread of its
    /// own with a tokio runtime. The future is dropped when it takes too long, and when the node ends.
    ///
    /// # Errors
    /// Any error: it is logged, and the source is asked again later.
    fn seeds(&mut self) -> Seeds<'_>;

    /// The seeds if they never change. This is called once, when the builder gets the source; such a source needs no
    /// thread. Names among the seeds are still resolved for each search.
    fn fixed(&self) -> Option<Vec<String>> {
        None
    }

    /// The name of this source in the log and in [`JoinState::Alone`](crate::JoinState::Alone): its configuration, such as `the
    /// file /etc/shop/seeds`, without secrets. The builder calls this once. The default is the name of the type.
    fn called(&self) -> String {
        let path = std::any::type_name::<Self>().split('<').next().unwrap_or_default();
        format!("the source {}", path.rsplit("::").next().unwrap_or_default())
    }
}

fn listed(seeds: &[String]) -> String {
    let what = if seeds.len() == 1 { "the seed" } else { "the list" };
    format!("{what} {}", list(seeds.iter().map(|seed| name(seed))))
}

fn owned<S: ToString>(seeds: &[S]) -> Vec<String> {
    seeds.iter().map(ToString::to_string).collect()
}

/// The seeds of a text: one, or several separated by commas or spaces, as in an environment variable.
fn separated(seeds: &str) -> Vec<String> {
    Seed::split(seeds).map(str::to_owned).collect()
}

fn alone(addr: &SocketAddr) -> Vec<String> {
    vec![addr.to_string()]
}

/// Sources that never change: how their seeds are read, and their types.
macro_rules! fixed {
    ($( $read:ident => $( [$($generics:tt)*] $source:ty ),*; )*) => { $($(
        impl<$($generics)*> Discover for $source {
            fn seeds(&mut self) -> Seeds<'_> {
                Box::pin(std::future::ready(Ok($read(self))))
            }

            fn fixed(&self) -> Option<Vec<String>> {
                Some($read(self))
            }

            fn called(&self) -> String {
                listed(&$read(self))
            }
        }
    )*)* };
}

fixed! {
    owned =>
        [] Vec<String>, [] Vec<&'static str>, [] Vec<SocketAddr>, [] Vec<Seed>,
        [const N: usize] [String; N], [const N: usize] [&'static str; N], [const N: usize] [SocketAddr; N],
        [] &'static [&'static str];
    separated => [] String, [] &'static str;
    alone => [] SocketAddr;
}

/// A name that the node's [`Resolver`](crate::Resolver) looks up for each search: `host`, `host:port`, or
/// `_service._proto.domain`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FromDns([String; 1]);

impl FromDns {
    /// The addresses of this name.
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
        format!("the name {}", name(&self.0[0]))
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
        for (called, says) in [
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
            assert_eq!(called, says);
        }
    }

    #[test]
    fn fixed_sources_are_lists_and_names_but_not_files() {
        assert_eq!(["a"].fixed(), Some(vec!["a".to_owned()]));
        assert_eq!(vec!["a".to_owned()].fixed(), Some(vec!["a".to_owned()]));
        assert_eq!("a:1, b\tc,\n".fixed(), Some(["a:1", "b", "c"].map(str::to_owned).to_vec()));
        assert_eq!(String::new().fixed(), Some(Vec::new()), "a variable that is not set");
        let addr = SocketAddr::from(([10, 0, 0, 1], 9));
        assert_eq!(
            (addr.fixed(), [addr].fixed()),
            (Some(vec!["10.0.0.1:9".into()]), Some(vec!["10.0.0.1:9".into()]))
        );
        assert_eq!(FromDns::new("a:1").fixed(), Some(vec!["a:1".to_owned()]));
        assert_eq!(FromFile::new("a").fixed(), None);
    }
}
