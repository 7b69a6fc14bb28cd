//! The database of the accounts, with a fence per key. Statements are delayed, and take effect even if the
//! sending actor has stopped.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use memberlist_tests::campaign::spawn;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// An application bug in the use of a fence.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FencingBug {
    FenceNotCompared,
    FenceRaisedAtFirstWrite,
}

#[derive(Clone, Default)]
pub struct Row {
    fence: u64,
    /// The highest fencing token in any statement, even if the fence was not raised.
    seen: u64,
    pub balance: u64,
    pub deposits: Vec<u64>,
}

#[derive(Default)]
pub struct Tables {
    pub rows: BTreeMap<String, Row>,
    pub stale_writes_accepted: u64,
    pub stale_writes_refused: u64,
}

type Statement = (Duration, Box<dyn FnOnce(&mut Tables)>);

#[derive(Clone)]
pub struct Storage {
    pub tables: Rc<RefCell<Tables>>,
    statements: mpsc::UnboundedSender<Statement>,
    bug: Option<FencingBug>,
}

impl Storage {
    pub fn start(bug: Option<FencingBug>) -> Self {
        let (statements, mut incoming) = mpsc::unbounded_channel::<Statement>();
        let storage = Self { tables: Rc::default(), statements, bug };
        let tables = storage.tables.clone();
        spawn(async move {
            while let Some((delay, statement)) = incoming.recv().await {
                let tables = tables.clone();
                spawn(async move {
                    sleep(delay).await;
                    statement(&mut tables.borrow_mut());
                });
            }
        });
        storage
    }

    async fn execute<T: 'static>(
        &self,
        delay: Duration,
        statement: impl FnOnce(&mut Tables) -> T + 'static,
    ) -> T {
        let (sender, result) = oneshot::channel();
        let _ = self.statements.send((delay, Box::new(move |tables| _ = sender.send(statement(tables)))));
        result.await.expect("the storage task stopped")
    }

    /// Raises the fence to `token`, or by one if `token` is `None`, and reads the row. Returns the fence and
    /// the balance, or `None` if a newer actor owns the key.
    pub async fn load(&self, key: &str, token: Option<u64>, delay: Duration) -> Option<(u64, u64)> {
        let key = key.to_owned();
        let bug = self.bug;
        let load = move |tables: &mut Tables| {
            let row = tables.rows.entry(key).or_default();
            let token = token.unwrap_or(row.seen + 1);
            row.seen = row.seen.max(token);
            if bug != Some(FencingBug::FenceRaisedAtFirstWrite) {
                row.fence = row.fence.max(token);
            }
            (row.fence <= token).then_some((token, row.balance))
        };
        self.execute(delay, load).await
    }

    /// Writes a balance and the deposit that produced it. Returns whether the fence accepted the write.
    pub async fn write(
        &self,
        key: &str,
        token: u64,
        (deposit, balance): (u64, u64),
        delay: Duration,
    ) -> bool {
        let key = key.to_owned();
        let bug = self.bug;
        let write = move |tables: &mut Tables| {
            let row = tables.rows.entry(key).or_default();
            if token < row.fence && bug != Some(FencingBug::FenceNotCompared) {
                tables.stale_writes_refused += 1;
                return false;
            }
            if token < row.seen {
                tables.stale_writes_accepted += 1;
            }

            row.fence = row.fence.max(token);
            row.balance = balance;
            row.deposits.push(deposit);
            true
        };
        self.execute(delay, write).await
    }
}
