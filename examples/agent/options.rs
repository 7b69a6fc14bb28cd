//! The agent's command-line options.

use std::path::PathBuf;

use actix_memberlist::prelude::*;
use clap::Parser;

/// Run a cluster node until it receives SIGTERM or SIGINT
#[derive(Parser)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// Node name, unique within the cluster
    #[arg(long)]
    name: String,
    /// Address to listen on, for UDP and TCP
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7946")]
    bind: BindAddr,
    /// Address that peers connect to, if it differs from the bind address
    #[arg(long, value_name = "ADDR")]
    advertise: Option<BindAddr>,
    /// Comma-separated seeds to join: addresses, host names or SRV names
    #[arg(long, value_name = "SEED", value_parser = |text: &str| Seed::list(text).map(Seeds))]
    pub(crate) join: Vec<Seeds>,
    /// File of seeds, re-read while the node runs
    #[arg(long, value_name = "PATH")]
    seeds_file: Vec<PathBuf>,
    /// DNS name that resolves to seeds
    #[arg(long, value_name = "NAME")]
    seeds_dns: Vec<String>,
    /// Timing preset: lan, wan or local [default: lan]
    #[arg(long)]
    profile: Option<Preset>,
    /// Cluster configuration file, in TOML
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Wire format: native, or hashicorp to join Serf, Consul or Alertmanager
    #[arg(long)]
    wire: Option<Wire>,
    /// Send all packets over TCP, for networks without UDP
    #[arg(long)]
    tcp_only: bool,
    /// Tag to publish to peers
    #[arg(long, value_name = "NAME=VALUE", value_parser = common::tag)]
    tag: Vec<(String, String)>,
    /// File that contains the cluster's encryption key
    #[arg(long, value_name = "PATH", conflicts_with = "key")]
    key_file: Option<PathBuf>,
    /// Encryption key (visible to all users of this host; prefer --key-file)
    #[arg(long)]
    key: Option<String>,
    /// Cluster label. Nodes with different labels ignore each other
    #[arg(long, default_value = "")]
    label: String,
    /// Additional label to accept
    #[arg(long, value_name = "LABEL")]
    accept_label: Vec<String>,
    /// File that stores known peers, for rejoining after a restart
    #[arg(long, value_name = "PATH")]
    rejoin_file: Option<PathBuf>,
    /// File that stores the keyring across restarts
    #[arg(long, value_name = "PATH")]
    keyring_file: Option<PathBuf>,
    /// Allow listening on a non-loopback address without encryption
    #[arg(long)]
    plaintext: bool,
    /// Print the members after each event, and do not broadcast
    #[arg(long)]
    pub(crate) observe: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

/// The seeds of one `--join` option.
#[derive(Clone)]
pub(crate) struct Seeds(pub(crate) Vec<Seed>);

impl Options {
    /// Returns a node builder configured with these options.
    pub(crate) fn builder(&self) -> Result<ClusterBuilder, Box<dyn std::error::Error>> {
        let mut config = common::settings(self.config.as_deref(), self.profile)?;
        config.wire = self.wire.unwrap_or(config.wire);

        let mut builder = Cluster::builder(&self.name).config(config);
        builder = builder.bind_addr(self.bind.clone()).tcp_only(self.tcp_only);
        if let Some(advertise) = &self.advertise {
            builder = builder.advertise_addr(advertise.clone());
        }

        builder = builder.label(&self.label).accept_labels(self.accept_label.clone());
        if let Some(key) = self.key_text()? {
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

        for path in &self.seeds_file {
            builder = builder.seeds(FromFile::new(path));
        }
        for name in &self.seeds_dns {
            builder = builder.seeds(FromDns::new(name));
        }
        for (name, value) in &self.tag {
            builder = builder.tag(name, value);
        }
        Ok(builder)
    }

    /// Returns the key from `--key-file` or `--key`.
    fn key_text(&self) -> Result<Option<String>, String> {
        let Some(path) = &self.key_file else { return Ok(self.key.clone()) };
        let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Some(text))
    }
}
