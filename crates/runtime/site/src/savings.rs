//! The history of energy, carbon and cost: each site writes its own part, and every node has all.

mod accountant;
mod moved;
mod outbox;
mod residents;
mod retention;
mod stored;

use std::sync::Arc;

use krake_config::Config;
use krake_node_federation::datadir::DataDir;
use krake_node_federation::federation::Federation;
use krake_savings::Hour;
use krake_spec::Defaults;

use self::accountant::Accountant;
use crate::agent::Agent;

pub use self::stored::{days, runs, watts_of};

/// Starts the tasks, which run until the program ends.
pub fn start(
    federation: &Federation,
    agent: &Agent,
    defaults: Defaults,
    config: &Config,
    data: &Arc<DataDir>,
) {
    let tasks = &federation.catalog.tasks;
    let hour = config.testnet.hour.map(Hour::of).unwrap_or_default();
    let accountant = Accountant {
        federation: federation.clone(),
        agent: agent.clone(),
        defaults,
        watts: config.watts.clone(),
        hour,
        data: Arc::clone(data),
    };
    tasks.spawn("savings::accountant", accountant.run());
    tasks.spawn(
        "savings::retention",
        retention::keep(federation.clone(), hour),
    );
}
