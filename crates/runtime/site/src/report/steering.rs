//! Gives the agent the values of the metrics that `[power]` names.

use std::sync::Arc;

use krake_agent::power::Schedule;
use krake_node_catalog::clock::now;
use krake_node_federation::datadir::DataDir;
use krake_savings::Watts;
use tracing::warn;

use super::{LOOK, Reporter};
use crate::agent::Levers;

impl Reporter {
    /// Runs until the program ends. While the limit's metric has no value, the last one counts, also
    /// that of an earlier process.
    pub async fn steer(self: Arc<Self>, watts: Watts, data: Arc<DataDir>) {
        let mut noted = data.power_limit();
        loop {
            let (present, mut futures) = {
                let values = self.values.lock();
                (values.metrics(), values.futures())
            };
            let mut schedule = |name: &Option<String>, last: Option<f64>| {
                let name = name.as_ref()?;
                Some(Schedule {
                    present: present
                        .get(name)
                        .copied()
                        .filter(|watts| *watts >= 0.0)
                        .or(last)?,
                    future: futures.remove(name).unwrap_or_default(),
                })
            };
            let levers = Levers {
                watts,
                limit: schedule(&self.power.limit, noted),
                wanted: schedule(&self.power.wanted, None),
            };
            let limit = levers.limit.as_ref().map(|limit| limit.at(now()));
            if self.agent.power.steer(levers).await {
                self.changed.notify_one();
            }
            if std::mem::replace(&mut noted, limit) != limit {
                let data = Arc::clone(&data);
                let written = tokio::task::spawn_blocking(move || data.note_power_limit(limit));
                if let Ok(Err(error)) = written.await {
                    warn!(%error, "the power limit was not saved, so a restart may lift it");
                }
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
