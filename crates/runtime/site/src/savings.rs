//! The history of energy, carbon and cost: each site writes its own part, and every node has all.

mod accountant;
mod outbox;
mod residents;
mod retention;
mod stored;

use krake_config::Config;
use krake_node_catalog::tasks::Tasks;
use krake_node_federation::federation::Federation;
use krake_savings::Hour;
use krake_spec::Defaults;

use self::accountant::Accountant;
use crate::agent::Agent;

pub use self::stored::{days, runs, watts_of};

/// Starts the tasks, which run until the program ends.
pub fn start(
    tasks: &Tasks,
    federation: &Federation,
    agent: &Agent,
    defaults: Defaults,
    config: &Config,
) {
    let hour = config.testnet.hour.map(Hour::of).unwrap_or_default();
    let accountant = Accountant {
        federation: federation.clone(),
        agent: agent.clone(),
        defaults,
        watts: config.watts.clone(),
        hour,
    };
    tasks.spawn("savings::accountant", accountant.run());
    tasks.spawn(
        "savings::retention",
        retention::keep(federation.clone(), hour),
    );
}
