//! Signs the next whole of an application. It is written in the same command as its object.

use std::sync::Arc;

use krake_consensus::{Expect, Operation};
use krake_kube_api::ApiError;
use krake_model::{AppKey, Revision};
use krake_seal::signed::{Purpose, Signed};
use krake_seal::whole::Whole;
use tokio::time::Instant;

use super::holding::{Held, Holding, Known};
use crate::catalog::{Catalog, put};
use crate::records;
use crate::turns::Turn;

/// The most names of applications that a namespace has ever had. A holder keeps the last whole of
/// each, because an earlier one could otherwise come back.
const NAMES_MAX: usize = 10_000;

/// The next whole.
pub struct Next {
    pub whole: Whole,
    pub held: Arc<Held>,
    expect: Expect,
}

/// A whole that is signed, and may not be committed yet.
pub struct Proposed(Known);

impl Holding {
    /// Waits for this node's earlier writes of an application. They would conflict.
    pub async fn turn(&self, app: &AppKey, deadline: Instant) -> Result<Turn, ApiError> {
        let turn = self.turns.take(app.name.clone(), deadline).await;
        turn.ok_or_else(|| ApiError::unavailable("many writes of this namespace wait; try again"))
    }

    /// The revision of this node's last write, if its replica may still lack that.
    pub fn last_written(&self, app: &AppKey) -> Revision {
        let apps = self.apps.lock();
        let ahead = apps.get(&app.name).and_then(|app| app.ahead.as_ref());
        ahead.map_or(Revision::NONE, |(_, at)| *at)
    }

    /// Begins the next whole.
    pub fn next(&self, catalog: &Catalog, app: &AppKey) -> Result<Next, ApiError> {
        let ((known, entry), held) = (self.known(catalog, app), self.held());
        let apps = self.apps.lock();
        if known.is_none() && apps.len() >= NAMES_MAX {
            return Err(ApiError::forbidden(format!(
                "a sealed namespace has at most {NAMES_MAX} names of applications, with the deleted ones: use an earlier name"
            )));
        }
        let own = apps.get(&app.name);
        let ahead = own.and_then(|own| {
            let is_ahead = |(written, _): &(Known, _)| written.whole.number > own.number();
            own.ahead.clone().filter(is_ahead)
        });
        let (base, at) = match ahead {
            Some((written, at)) => (Some(written), Some(at)),
            None => (known, entry.map(|entry| entry.modified)),
        };
        let empty = || Whole::empty(held.seal.id(), app.clone());
        let mut whole = base.map_or_else(empty, |base| Whole::clone(&base.whole));
        (whole.number, whole.step) = (whole.number + 1, held.seal.step());
        Ok(Next {
            whole,
            held,
            expect: at.map_or(Expect::Absent, Expect::Revision),
        })
    }

    /// Signs it, and returns the operation that writes it.
    pub fn sign(&self, next: Next) -> (Proposed, Operation) {
        let key = records::whole_key(&next.whole.app);
        let signed = Signed::new(&self.own.signer, Purpose::Whole, &next.whole);
        let known = Known::new(&signed, next.whole);
        let operation = put(key, known.record.clone(), next.expect);
        (Proposed(known), operation)
    }

    /// Notes that it is committed, so that the next write need not wait for this node's replica.
    pub fn committed(&self, Proposed(known): Proposed, at: Revision) {
        let mut apps = self.apps.lock();
        let app = apps.entry(known.whole.app.name.clone()).or_default();
        app.ahead = Some((known, at));
    }
}
