//! Fails to compile if a name in a prelude is ambiguous beside another common glob import. The lint applies only to
//! the public modules of a library.

#![doc(hidden)]
#![deny(ambiguous_glob_reexports)]

macro_rules! beside {
    ($module:ident, $($other:ident)::+) => {
        pub mod $module {
            pub use ::$($other)::+::*;
            pub use actix_memberlist::prelude::*;
            pub use actix_memberlist_services::prelude::*;
        }
    };
}

beside!(actix, actix::prelude);
beside!(actix_web, actix_web);
beside!(channels, tokio::sync::mpsc);
beside!(futures, futures_util);
beside!(io, std::io::prelude);
beside!(rand, rand::prelude);
beside!(tracing, tracing_subscriber::prelude);

/// A program that imports the whole root, beside a crate and a module whose names the root must not use.
#[deny(warnings)]
pub mod whole_root {
    use actix_memberlist::*;
    use tracing::info;

    use self::own::*;

    mod own {
        pub mod messages {
            pub struct Greeting;
        }
    }

    /// Uses an item whose page is in the root, and one whose page is in a module.
    pub fn greet(_: messages::Greeting, node: &Cluster, _: Keyring) {
        info!(members = node.view().alive_count());
    }
}
