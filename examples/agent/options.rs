//! The options of the agent.

use std::path::PathBuf;

use actix_memberlist::config::Preset;
use actix_memberlist::discover::{FromDns, FromFile};
use actix_memberlist::{BindAddr, Cluster, ClusterBuilder, Seed, Wire};
use clap::Parser;

/// Run a node of a cluster until it is told to leave
#[derive(Parser)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// The node's name, which no other member has
    #[arg(long)]
    name: String,
    /// Where it listens, over UDP and TCP
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7946")]
    bind: BindAddr,
    /// Where the others find it, if that is another address
    #[arg(long, value_name = "ADDR")]
    advertise: Option<BindAddr>,
    /// Members to join: addresses, hosts or services, separated by commas
    #[arg(long, value_name = "SEED", value_parser = |text: &str| Seed::list(text).map(Seeds))]
    pub(crate) join: Vec<Seeds>,
    /// A file with seeds, which is read as long as the node runs
    #[arg(long, value_name = "PATH")]
    seeds_file: Vec<PathBuf>,
    /// A name whose addresses are seeds
    #[arg(long, value_name = "NAME")]
    seeds_dns: Vec<String>,
    /// The network for which timings are made: lan, wan or local [default: lan]
    #[arg(long)]
    profile: Option<Preset>,
    /// The settings of the cluster, in TOML
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// native, or hashicorp in a cluster of Serf, Consul or Alertmanager
    #[arg(long)]
    wire: Option<Wire>,
    /// A tag that the others see
    #[arg(long, value_name = "NAME=VALUE", value_parser = common::tag)]
    tag: Vec<(String, String)>,
    /// The file with the cluster's key
    #[arg(long, value_name = "PATH", conflicts_with = "key")]
    key_file: Option<PathBuf>,
    /// The key as it is, which all users of the host can see
    #[arg(long)]
    key: Option<String>,
    /// What only the members of this cluster have in common
    #[arg(long, default_value = "")]
    label: String,
    /// Another label that is accepted
    #[arg(long, value_name = "LABEL")]
    accept_label: Vec<String>,
    /// The file by which the node finds the others again after a restart
    #[arg(long, value_name = "PATH")]
    rejoin_file: Option<PathBuf>,
    /// The file in which it keeps its keys over a restart
    #[arg(long, value_name = "PATH")]
    keyring_file: Option<PathBuf>,
    /// Listen outside of this host without a key
    #[arg(long)]
    plaintext: bool,
    /// Print the members after each event, and broadcast nothing
    #[arg(long)]
    pub(crate) observe: bool,
    /// Print one JSON object a line
    #[arg(long)]
    pub(crate) json: bool,
}

/// The seeds of one option.
#[derive(Clone)]
pub(crate) struct Seeds(pub(crate) Vec<Seed>);

impl Options {
    /// A node with these options.
    pub(crate) fn builder(&self) -> Result<ClusterBuilder, Box<dyn std::error::Error>> {
        let mut config = common::settings(self.config.as_deref(), self.profile)?;
        config.wire = self.wire.unwrap_or(config.wire);
        let mut builder = Cluster::builder(&self.name).config(config).bind_addr(self.bind.clone());
        builder = builder.label(&self.label).accept_labels(self.accept_label.clone());
        if let Some(advertise) = &self.advertise {
            builder = builder.advertise_addr(advertise.clone());
        }
        let from_file = self.key_file.as_ref().map(|path| {
            std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
        });
        if let Some(key) = from_file.transpose()?.as_ref().or(self.key.as_ref()) {
            builder = builder.key(key.parse().map_err(|error| format!("--key: {error}"))?);
        }
        if self.plaintext {
            builder = builder.plaintext();
        }
        if let Some(path) = &self.rejoin_file {
            builder = builder.rejoin_file(path);
        }
        if let Some(path) = &self.keyring_file {
            builder = builder.keyring_file(path);
        }
        builder = self.seeds_file.iter().fold(builder, |builder, path| builder.seeds(FromFile::new(path)));
        builder = self.seeds_dns.iter().fold(builder, |builder, name| builder.seeds(FromDns::new(name)));
        Ok(self.tag.iter().fold(builder, |builder, (name, value)| builder.tag(name, value)))
    }
}
