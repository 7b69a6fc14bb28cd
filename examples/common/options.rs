//! Command-line options for examples that run a single node.
//!
//! Flags make it easy to start several nodes by hand. A deployed service calls `ClusterBuilder::from_env` instead.

use std::net::Ipv4Addr;

use actix_memberlist::prelude::*;
use lexopt::prelude::*;

use super::access::Access;
use super::value;

/// The options common to single-node examples.
pub struct Options {
    /// `--name`
    pub name: String,
    /// `--bind`
    pub bind: BindAddr,
    /// `--join`
    pub seeds: Vec<Seed>,
    /// The configuration selected by `--profile`.
    pub config: Config,
    /// `--key` and `--label`
    pub access: Access,
}

impl Options {
    const USAGE: &str = "--name NAME [--bind ADDR (default 127.0.0.1:7946)] [--join SEED[,SEED..]].. \
                         [--profile lan|wan|local (default local)] [--key KEY] [--label NAME]";

    /// Parses the command line. On an error or `--help`, prints `usage` and exits.
    pub fn read(usage: &str) -> Self {
        Self::read_with(usage, |_, _| Ok(false))
    }

    /// Works like [`read`](Self::read), but passes unknown options to `other`, which returns whether it recognized them.
    pub fn read_with(
        usage: &str,
        other: impl FnMut(&str, &mut lexopt::Parser) -> Result<bool, lexopt::Error>,
    ) -> Self {
        super::or_usage(Self::parse(usage, other), &format!("{usage} {}", Self::USAGE))
    }

    fn parse(
        usage: &str,
        mut other: impl FnMut(&str, &mut lexopt::Parser) -> Result<bool, lexopt::Error>,
    ) -> Result<Self, lexopt::Error> {
        let mut options = Self {
            name: String::new(),
            bind: (Ipv4Addr::LOCALHOST, DEFAULT_PORT).into(),
            seeds: Vec::new(),
            config: Config::local(),
            access: Access::default(),
        };

        let mut args = lexopt::Parser::from_env();
        while let Some(arg) = args.next()? {
            let Long(option) = arg else { return Err(arg.unexpected()) };
            match option.to_owned().as_str() {
                "name" => options.name = args.value()?.parse()?,
                "bind" => options.bind = value("bind", args.value()?, str::parse)?,
                "join" => options.seeds.extend(value("join", args.value()?, Seed::list)?),
                "profile" => options.config = super::profile(&args.value()?.string()?)?,
                "key" => options.access.set_key(args.value()?)?,
                "label" => options.access.label = args.value()?.parse()?,
                "help" => {
                    println!("{usage} {}", Self::USAGE);
                    std::process::exit(0);
                }
                option if other(option, &mut args)? => {}
                option => return Err(format!("unknown option --{option}").into()),
            }
        }

        if options.name.is_empty() {
            return Err("--name is required and must be unique within the cluster".into());
        }
        Ok(options)
    }

    /// Returns a node builder configured with these options, without the seeds.
    pub fn builder(&self) -> ClusterBuilder {
        let builder = Cluster::builder(&self.name).config(self.config.clone()).bind_addr(self.bind.clone());
        self.access.apply_credentials(builder)
    }

    /// Returns a builder for a node that keeps retrying its seeds, so that it may start before them.
    pub fn searching(&self) -> ClusterBuilder {
        match self.seeds.as_slice() {
            [] => self.builder(),
            seeds => self.builder().seeds(seeds.to_vec()),
        }
    }

    /// Joins the cluster through the seeds, if there are any.
    ///
    /// The terminal examples join once, so that a wrong address or key ends them with an error. A service passes
    /// its seeds to the builder instead, as [`searching`](Self::searching) does.
    pub async fn join(&self, node: &Cluster) -> Result<(), JoinError> {
        if self.seeds.is_empty() {
            return Ok(());
        }
        let seeds: Vec<_> = self.seeds.iter().map(Seed::to_string).collect();
        let seeds: Vec<_> = seeds.iter().map(String::as_str).collect();
        node.join(&seeds).await?;
        Ok(())
    }
}
