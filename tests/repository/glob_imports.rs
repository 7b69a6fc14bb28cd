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
