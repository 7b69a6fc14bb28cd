//! The command-line options of the example.

use actix_memberlist::prelude::*;
use common::access::Access;
use lexopt::prelude::*;

pub(crate) const USAGE: &str = "cluster [--nodes N (default 5)] [--profile local|lan|wan (default local)] \
                                [--key KEY] [--label NAME] [--rejoin-file PATH] [--keyring-file PATH] [--json]";

pub(crate) struct Options {
    pub(crate) nodes: usize,
    pub(crate) profile: String,
    pub(crate) config: Config,
    pub(crate) access: Access,
    pub(crate) json: bool,
}

impl Options {
    pub(crate) fn parse() -> Result<Self, lexopt::Error> {
        let mut options = Self {
            nodes: 5,
            profile: "local".into(),
            config: Config::local(),
            access: Access::default(),
            json: false,
        };

        let mut args = lexopt::Parser::from_env();
        while let Some(arg) = args.next()? {
            match arg {
                Long("nodes") => options.nodes = args.value()?.parse()?,
                Long("profile") => {
                    options.profile = args.value()?.parse()?;
                    options.config = common::profile(&options.profile)?;
                }
                Long("key") => options.access.set_key(args.value()?)?,
                Long("label") => options.access.label = args.value()?.parse()?,
                Long("rejoin-file") => options.access.rejoin_file = Some(args.value()?.parse()?),
                Long("keyring-file") => options.access.keyring_file = Some(args.value()?.parse()?),
                Long("json") => options.json = true,
                Long("help") | Short('h') => {
                    println!("{USAGE}");
                    std::process::exit(0);
                }
                other => return Err(other.unexpected()),
            }
        }

        let nodes = options.nodes;
        if nodes < 3 {
            return Err(format!("--nodes must be at least 3 to show a crash and a leave, got {nodes}").into());
        }
        Ok(options)
    }

    /// Returns a builder for one of the nodes.
    pub(crate) fn builder(&self, name: &str) -> ClusterBuilder {
        let builder = Cluster::builder(name).config(self.config.clone()).bind_addr("127.0.0.1:0");
        let builder = self.access.apply_credentials(builder);
        self.access.apply_files(builder, &format!(".{name}"))
    }
}
