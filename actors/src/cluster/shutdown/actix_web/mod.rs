//! Serves actix-web applications for the whole life of a replica.

use std::fmt::Debug;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;

use actix_http::{Request, Response};
use actix_service::{IntoServiceFactory, ServiceFactory};
use actix_web::body::{EitherBody, MessageBody};
use actix_web::dev::{AppConfig, Server};
use actix_web::{Error, HttpServer};
use futures_util::FutureExt;
use futures_util::future::join_all;

use self::front::Front;
use super::listener::HttpListener;
use super::system_stop::DeferredStop;
use super::{GracefulShutdown, ShutdownError};
use crate::public_types::leave_report::LeaveReport;

mod front;

/// An `HttpServer` whose applications are wrapped in a [`Front`].
type FrontedServer<F, S, B> = HttpServer<F, Front<S, B>, Front<S, B>, EitherBody<B>>;

impl GracefulShutdown {
    /// Serves an actix-web application until the shutdown, and then performs all of its steps, as [`run`](Self::run)
    /// does. `app` is the closure that you would pass to `HttpServer::new`.
    ///
    /// - `/livez` and `/readyz` are answered in front of the application, so its middleware does not apply to them.
    ///   `/readyz` passes while the replica is [ready](crate::Cluster::readiness).
    /// - Once the shutdown has begun, responses close their connections, so that clients move to other replicas.
    /// - The actix system keeps running, with the singletons and actors on its arbiters.
    ///
    /// For several servers, or for settings such as TLS, use [`serve_actix_servers`](Self::serve_actix_servers).
    ///
    /// ```no_run
    /// use actix_memberlist::prelude::*;
    /// use actix_web::{App, web};
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = ClusterBuilder::from_env()?.start().await?;
    /// let shutdown = GracefulShutdown::on_signal(&node)?;
    /// let app = || App::new().route("/", web::get().to(async || "hello"));
    /// shutdown.serve_actix("0.0.0.0:8080", app).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`ShutdownError::Server`] if the address cannot be bound, or the server fails.
    /// - The other errors of [`run`](Self::run).
    pub async fn serve_actix<F, I, S, B>(
        &self,
        listener: impl Into<HttpListener>,
        app: F,
    ) -> Result<LeaveReport, ShutdownError>
    where
        F: Fn() -> I + Send + Clone + 'static,
        I: IntoServiceFactory<S, Request> + 'static,
        S: ServiceFactory<Request, Config = AppConfig, Error = Error, InitError: Debug> + 'static,
        S::Response: Into<Response<B>>,
        B: MessageBody + 'static,
    {
        // `app` outlives the leave, because it may own the handle of a running singleton.
        let create_server = |listener| {
            let server = self.actix_server(app.clone()).listen(listener)?;
            Ok(server.run())
        };
        let server = self.open_listener(listener.into(), create_server).await?;
        self.serve_actix_servers([server]).await
    }

    /// Returns an `HttpServer` with the probes and the connection draining of [`serve_actix`](Self::serve_actix).
    /// Configure and bind it as usual, and pass it to [`serve_actix_servers`](Self::serve_actix_servers).
    pub fn actix_server<F, I, S, B>(
        &self,
        app: F,
    ) -> FrontedServer<impl Fn() -> Front<S, B> + Send + Clone + use<F, I, S, B>, S, B>
    where
        F: Fn() -> I + Send + Clone + 'static,
        I: IntoServiceFactory<S, Request> + 'static,
        S: ServiceFactory<Request, Config = AppConfig, Error = Error, InitError: Debug> + 'static,
        S::Response: Into<Response<B>>,
        B: MessageBody + 'static,
    {
        let cluster = self.cluster.clone();
        let server = HttpServer::new(move || Front::new(cluster.clone(), app().into_factory()));

        // The server's own timeout must not expire first, because the shutdown limits the open requests itself, and
        // reports those that it abandons.
        server.disable_signals().shutdown_timeout(self.time_limit().as_secs() + 1)
    }

    /// Does the same as [`serve_actix`](Self::serve_actix) for servers from [`actix_server`](Self::actix_server).
    /// All servers stop together. If one of them ends by itself, the shutdown begins.
    ///
    /// ```no_run
    /// # use actix_memberlist::prelude::*;
    /// # use actix_web::App;
    /// # async fn example(shutdown: GracefulShutdown) -> Result<(), Box<dyn std::error::Error>> {
    /// let bind = async {
    ///     let public = shutdown.actix_server(App::new).bind("0.0.0.0:8080")?;
    ///     let internal = shutdown.actix_server(App::new).workers(1).bind("127.0.0.1:9090")?;
    ///     std::io::Result::Ok([public.run(), internal.run()])
    /// };
    ///
    /// // If a port is in use, `startup` lets the node leave.
    /// let servers = shutdown.startup(bind).await?;
    /// shutdown.serve_actix_servers(servers).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A server from `HttpServer::new` has no probes and no draining. Call its `disable_signals`, or it stops before
    /// the drain delay is over.
    ///
    /// # Errors
    /// - [`ShutdownError::Server`] if a server fails.
    /// - The other errors of [`run`](Self::run).
    pub async fn serve_actix_servers(
        &self,
        servers: impl IntoIterator<Item = Server>,
    ) -> Result<LeaveReport, ShutdownError> {
        let servers = self.start_workers(servers).await.map_err(ShutdownError::Server)?;
        let runs = servers.into_iter().map(|server| self.run_actix_server(server));
        let all_servers = join_all(runs).map(|results| results.into_iter().collect::<io::Result<()>>());
        self.run(all_servers).await
    }

    /// Starts the workers of all servers. If a server fails, stops the other servers and the node.
    ///
    /// This is part of the startup, because an application's factory can fail, or wait for a database.
    async fn start_workers(&self, servers: impl IntoIterator<Item = Server>) -> io::Result<Vec<Server>> {
        let _running = self.enter_startup();
        let mut started = Vec::new();
        for mut server in servers {
            if let Err(error) = start_server(&mut server) {
                abort_servers(started).await;
                self.abandon_startup().await;
                return Err(error);
            }
            started.push(server);
        }
        Ok(started)
    }

    /// Runs one server until the shutdown stops it. If the server ends by itself, this begins the shutdown.
    async fn run_actix_server(&self, mut server: Server) -> io::Result<()> {
        tokio::select! {
            biased;
            result = &mut server => {
                if !self.has_begun() {
                    let error = result.as_ref().err().map(tracing::field::display);
                    tracing::warn!(error, "an HTTP server has ended");
                    self.begin();
                }
                return result;
            }
            () = self.begun() => {}
        }

        // A server that follows a signal of its own stops the actix system when it ends, and with it the actors that
        // the leave must hand off. `DeferredStop::forever` swallows that stop, unless there is no system to protect.
        let drain_and_stop = pin!(self.drain_and_stop(server));
        match DeferredStop::forever() {
            Some(system_stop) => system_stop.finish(drain_and_stop).await,
            None => drain_and_stop.await,
        }
    }

    /// Keeps a server running during the drain delay, and then stops it gracefully.
    async fn drain_and_stop(&self, mut server: Server) -> io::Result<()> {
        tokio::select! {
            biased;
            result = &mut server => return result,
            () = self.stop_serving() => {}
        }

        let is_graceful = true;
        let stop = server.handle().stop(is_graceful);
        // A server handles the command only while it is polled.
        let (result, ()) = tokio::join!(server, stop);
        result
    }
}

/// Starts a new server by polling it once, which blocks until its workers have built their applications.
fn start_server(server: &mut Server) -> io::Result<()> {
    let outcome = AssertUnwindSafe(server).catch_unwind().now_or_never();
    match outcome {
        // The future is still pending, so the server is running.
        None => Ok(()),
        Some(Ok(Ok(()))) => Err(io::Error::other("it was stopped before it started")),
        Some(Ok(Err(error))) => Err(error),
        Some(Err(_panic)) => Err(io::Error::other("a worker panicked while it started")),
    }
}

/// Stops the servers one after another, without waiting for their open requests.
async fn abort_servers(servers: Vec<Server>) {
    let is_graceful = false;
    for server in servers {
        let stop = server.handle().stop(is_graceful);
        // A server handles the command only while it is polled.
        let _ = tokio::join!(stop, server);
    }
}
