//! The application without its HTTP server, so that tests can run it on a cluster in virtual time.

use std::error::Error;
use std::time::Duration;

use actix_memberlist::prelude::*;
use actix_memberlist_admin::ClusterData;
use actix_memberlist_services::prelude::*;
use actix_web::dev::HttpServiceFactory;
use actix_web::error::{ErrorServiceUnavailable, ErrorUriTooLong};
use actix_web::web::{self, Data};

use crate::carts::{self, Carts};
use crate::flags::{self, Flags};
use crate::presence::{self, Lobby};
use crate::settings::Settings;
use crate::{job, rate_limit, sessions};

/// Long enough for a request to wait until a crashed replica is declared dead and its keys have moved.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(crate) struct Shop {
    sessions: Data<ClusterSessionStore>,
    flags: Data<Flags>,
    rate_limit: RateLimiter,
    carts: Data<Carts>,
    lobby: Data<Lobby>,
}

impl Shop {
    /// Starts every feature. Those that load state add their own readiness checks to the node.
    pub(crate) async fn start(node: &Cluster, settings: &Settings) -> Result<Self, Box<dyn Error>> {
        let data_dir = settings.data_dir.as_deref();
        let services = Services::start(node).await?;
        let (sessions, flags, ()) = tokio::try_join!(
            sessions::open(node, data_dir),
            Flags::open(node, data_dir),
            job::schedule(&services, settings),
        )?;

        Ok(Self {
            sessions: Data::new(sessions),
            flags: Data::new(flags),
            rate_limit: rate_limit::start(&services)?,
            carts: Data::new(Carts::start(&services)?),
            lobby: Data::new(Lobby::new(&services)),
        })
    }

    /// Lets operators use `memberlist maps flags`, `memberlist sessions` and `memberlist rate-limits`.
    pub(crate) fn expose(&self, data: &ClusterData) {
        data.expose_map(&self.flags.0);
        data.expose_sessions(&self.sessions);
        data.expose_rate_limiter(&self.rate_limit);
    }

    pub(crate) fn routes(&self) -> impl HttpServiceFactory + use<> {
        web::scope("")
            .app_data(self.sessions.clone())
            .app_data(self.flags.clone())
            .app_data(self.carts.clone())
            .app_data(self.lobby.clone())
            .service((
                sessions::log_in,
                sessions::current_user,
                sessions::log_out,
                sessions::log_out_everywhere,
            ))
            .service((flags::set, flags::get))
            .service(rate_limit::route(&self.rate_limit))
            .service((carts::add, carts::list))
            .service((presence::connect, presence::list, presence::announce))
            .wrap(sessions::middleware(&self.sessions))
    }
}

pub(crate) fn http_error(error: KeyedError) -> actix_web::Error {
    match error {
        KeyedError::Never(NotHandled::LongKey(_)) => ErrorUriTooLong(error),
        _ => ErrorServiceUnavailable(error),
    }
}
