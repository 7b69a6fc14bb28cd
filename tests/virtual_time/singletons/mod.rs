//! The rules that singleton tasks and singleton actors share.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;

use actix::Message;
use actix_memberlist::{Cluster, GracefulShutdown, PeerMessage, handler_fn};
use actix_memberlist_services::{Services, ServicesError};
use memberlist_tests::campaign::spawn;
use serde::{Deserialize, Serialize};

mod campaign;
mod errors;
mod moves;

/// Both forms use this name, because singletons compete only within one name and KIND.
const NAME: &str = "relay";

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "singletons.Post/1")]
struct Post(u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A task in `while_claimed`.
    Task,
    /// An actor that waits with `stand_by`, and then awaits `ended`.
    Actor,
}

impl Form {
    pub const ALL: [Self; 2] = [Self::Task, Self::Actor];
}

/// One replica's candidates for a singleton of each form.
#[derive(Default)]
pub struct Singletons {
    turns: [Cell<usize>; 2],
    /// Each singleton holds a second reference during its turn.
    tokens: [Rc<()>; 2],
}

impl Singletons {
    /// Competes for both singletons until the node stops. Calls `on_turn` whenever a turn has begun.
    pub async fn compete(&self, services: &Services, on_turn: impl Fn(Form)) {
        let begin_turn = |form: Form| {
            self.turns[form as usize].update(|turns| turns + 1);
            let token = self.tokens[form as usize].clone();
            on_turn(form);
            token
        };

        let task = services.while_claimed(NAME, async || {
            let _turn = begin_turn(Form::Task);
            pending::<()>().await;
        });
        let actor = async {
            let actor = handler_fn(async |_: Post| {});
            loop {
                let claim = services.stand_by::<Post>(NAME, actor.clone()).await?;
                let _turn = begin_turn(Form::Actor);
                claim.ended().await;
            }
        };
        let results: (Result<(), _>, Result<(), _>) = tokio::join!(task, actor);
        assert!(matches!(results, (Err(ServicesError::Stopped(_)), Err(ServicesError::Stopped(_)))));
    }

    pub fn holds(&self, form: Form) -> bool {
        Rc::strong_count(&self.tokens[form as usize]) > 1
    }

    pub fn turns(&self, form: Form) -> usize {
        self.turns[form as usize].get()
    }
}

/// Starts the services of a replica that shuts down gracefully.
async fn start_services(node: &Cluster) -> Services {
    let shutdown = GracefulShutdown::on_signal(node).unwrap();
    let services = Services::start(node).await.unwrap();
    spawn(async move {
        let server = async {
            shutdown.stop_serving().await;
            Ok(())
        };
        shutdown.run(server).await
    });
    services
}
