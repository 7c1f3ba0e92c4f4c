//! Reports about copies. They are sent to the owners until these have taken them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krake_agent::reports::Reports;
use krake_model::NodeId;
use krake_model::application::Assignment;
use tracing::debug;

use super::{Agent, CopyKey};
use crate::records::{self, CopyReport, ReportedState};
use crate::rpc::client::ask;
use crate::rpc::{Reply, Request};

/// How often reports are sent again that their owner has not taken.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// Reports in one request.
const REPORTS_AT_ONCE: usize = 100;

/// A report that is being sent, and the term of its owner.
type Sent = (CopyKey, CopyReport, u64);

impl Agent {
    pub(super) fn reports<'a>(&self, assignment: &'a Assignment) -> Reports<'a> {
        Reports {
            node: self.inner.federation.own,
            assignment,
        }
    }

    /// Notes the state of a copy for its owner. Returns whether it has changed.
    pub(super) fn note(&self, report: CopyReport) -> bool {
        let subject = report
            .transfer
            .as_ref()
            .map_or(&report.backend, |one| &one.id);
        let key = (report.uid, subject.clone());
        let ready = self
            .backend(&report.backend)
            .filter(|_| report.state == ReportedState::Ready);
        if let Some(backend) = ready.filter(|backend| backend.reservations.lock().has(&report.uid))
        {
            self.inner
                .work
                .lock()
                .settled
                .entry(key.clone())
                .or_insert_with(Instant::now);
            backend.has_settled.notify_one();
        }
        {
            let mut work = self.inner.work.lock();
            if work.reports.get(&key) == Some(&report) {
                return false;
            }
            if report.state == ReportedState::Gone {
                work.jobs.remove(&key);
            }
            work.reports.insert(key.clone(), report);
            work.unsent.insert(key);
        }
        self.inner.unsent.notify_one();
        true
    }

    pub(super) async fn send_reports(self) {
        let mut retry = tokio::time::interval(SEND_INTERVAL);
        retry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.inner.unsent.notified() => {}
                _ = retry.tick() => {}
            }
            let unsent: Vec<(CopyKey, CopyReport)> = {
                let work = self.inner.work.lock();
                work.unsent
                    .iter()
                    .filter_map(|key| Some((key.clone(), work.reports.get(key)?.clone())))
                    .collect()
            };
            if !unsent.is_empty() {
                self.send(unsent).await;
            }
        }
    }

    async fn send(&self, unsent: Vec<(CopyKey, CopyReport)>) {
        let catalog = &self.inner.federation.catalog;
        let mut by_leader: BTreeMap<NodeId, Vec<Sent>> = BTreeMap::new();
        let status = catalog.status().borrow().clone();
        for (key, report) in unsent {
            let Some(group) = status.get(&catalog.group_of(&report.app)) else {
                continue;
            };
            let node = group.leader.and_then(|id| catalog.node_of(id));
            if let Some(node) = node {
                let sent = (key, report, group.term);
                by_leader.entry(node).or_default().push(sent);
            }
        }
        let sends = by_leader
            .into_iter()
            .map(|(node, reports)| self.send_to(node, reports));
        futures::future::join_all(sends).await;
    }

    async fn send_to(&self, node: NodeId, reports: Vec<Sent>) {
        let catalog = &self.inner.federation.catalog;
        for chunk in reports.chunks(REPORTS_AT_ONCE) {
            let taken: Vec<bool> = if node == self.inner.federation.own {
                let mut taken = Vec::new();
                for (_, report, _) in chunk {
                    taken.push(self.inner.local_owner.send(report.clone()).await.is_ok());
                }
                taken
            } else {
                let bodies = chunk
                    .iter()
                    .map(|(_, report, _)| records::write(report).to_vec())
                    .collect();
                match ask(
                    &self.inner.federation.network,
                    node,
                    &Request::Copies(bodies),
                )
                .await
                {
                    Ok(Reply::Noted(taken)) => taken,
                    Ok(_) => return,
                    Err(error) => {
                        debug!(%node, error, "an owner could not be told");
                        return;
                    }
                }
            };
            let groups = catalog.status().borrow().clone();
            let mut work = self.inner.work.lock();
            for ((key, sent, term), taken) in chunk.iter().zip(taken) {
                // A leader of a newer term has not received the report.
                let group = groups.get(&catalog.group_of(&sent.app));
                let still_leads = group.is_some_and(|group| group.term == *term);
                if taken && still_leads && work.reports.get(key) == Some(sent) {
                    work.unsent.remove(key);
                    if sent.state == ReportedState::Gone {
                        work.reports.remove(key);
                    }
                }
            }
        }
    }
}
