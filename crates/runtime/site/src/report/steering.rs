//! Gives the agent the values of the metrics that `[power]` names.

use std::sync::Arc;

use krake_agent::power::Schedule;
use krake_node_federation::datadir::DataDir;
use krake_savings::Watts;
use tracing::warn;

use super::{LOOK, Reporter};
use crate::agent::Levers;

impl Reporter {
    /// Runs until the process ends. While the limit's metric has no value, the last schedule counts,
    /// also that of an earlier process. The agent has that one as soon as this function returns.
    pub fn steer(self: Arc<Self>, watts: Watts, data: Arc<DataDir>) -> impl Future<Output = ()> {
        let noted = data.power_limit();
        let noted = noted.map(|(present, future)| Schedule { present, future });
        self.agent.power.restore(Levers {
            watts: watts.clone(),
            may_limit: self.power.limit.is_some(),
            limit: noted.clone().filter(|_| self.power.limit.is_some()),
            wanted: None,
        });
        self.follow_levers(watts, data, noted)
    }

    async fn follow_levers(
        self: Arc<Self>,
        watts: Watts,
        data: Arc<DataDir>,
        mut noted: Option<Schedule>,
    ) {
        loop {
            let (present, mut futures) = {
                let values = self.values.lock();
                (values.metrics(), values.futures())
            };
            let mut schedule = |name: &str| {
                Some(Schedule {
                    present: present.get(name).copied().filter(|watts| *watts >= 0.0)?,
                    future: futures.remove(name).unwrap_or_default(),
                })
            };
            let name = self.power.limit.as_deref();
            let limit = name.and_then(|name| schedule(name).or_else(|| noted.clone()));
            let levers = Levers {
                watts: watts.clone(),
                may_limit: name.is_some(),
                limit: limit.clone(),
                wanted: self.power.wanted.as_deref().and_then(schedule),
            };
            if self.agent.power.steer(levers).await {
                self.changed.notify_one();
            }
            if noted != limit {
                noted.clone_from(&limit);
                let (data, limit) = (Arc::clone(&data), limit.map(|it| (it.present, it.future)));
                let written = tokio::task::spawn_blocking(move || data.note_power_limit(limit));
                if let Ok(Err(error)) = written.await {
                    warn!(%error, "the power limit was not saved, so a restart may lift it");
                }
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
