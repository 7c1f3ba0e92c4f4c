//! Plays recorded metrics through the owner's decisions, and accounts the result. Pure.
//!
//! A [`Table`] has the recorded values. [`Replay::run`] goes through them hour by hour: the sites
//! make their forecasts, the owner decides as for `krakectl simulate`, and Jobs choose their hours.
//! A move takes no time and always succeeds.

mod apps;
mod grid;
mod sites;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use krake_model::{AppKey, ApplicationSpec};
use krake_savings::{By, History, Period, Question, Report};
use krake_spec::definitions::Definitions;
use serde_json::Value;

use self::apps::{Accounts, Played};
use self::grid::Grid;
pub use self::table::{Hints, Series, Table, Times};

/// The length of an hour in milliseconds.
const HOUR: i64 = 3_600_000;

/// What is played.
#[derive(Clone, Debug)]
pub struct Replay {
    /// The recorded values.
    pub table: Table,
    /// The Sites of a federation, with their status. Without them, each zone of the table is a site
    /// with room.
    pub sites: Option<Vec<Value>>,
    /// The metrics, and the defaults for applications.
    pub definitions: Arc<Definitions>,
    /// The applications.
    pub apps: Vec<(AppKey, ApplicationSpec)>,
    /// How many hours ahead the values of metrics are published. Later ones are guessed.
    pub known: BTreeMap<String, usize>,
    /// How often an application is submitted that has only Jobs.
    pub every: Duration,
    /// Whether Jobs wait for better hours.
    pub waits: bool,
    /// The groups of the report.
    pub by: By,
}

/// The result of a replay.
#[derive(Clone, Debug)]
pub struct Replayed {
    /// The report of the whole period.
    pub report: Report,
    /// What the report leaves out, for people.
    pub notes: Vec<String>,
}

impl Replay {
    /// Plays the whole table.
    ///
    /// # Errors
    /// When the table does not fit the sites or metrics, or an application is invalid.
    pub fn run(&self) -> anyhow::Result<Replayed> {
        let mut apps = Vec::new();
        for (number, (key, spec)) in self.apps.iter().enumerate() {
            apps.push(Played::new(self, number, key, spec)?);
        }
        let mut notes = Vec::new();
        let mut grid = Grid::new(self, &apps, &mut notes)?;
        for metric in self.known.keys() {
            if !self.definitions.contains_key(metric) {
                bail!("`{metric}` cannot be known ahead: there is no such metric");
            }
        }
        let (since, until) = grid.period();
        let mut accounts = Accounts::new(until);
        for hour in 0..grid.hours() {
            grid.advance(hour, &self.known);
            for at in 0..apps.len() {
                let neighbours = apps[at].neighbours(&apps);
                apps[at].play(&mut grid, neighbours, &mut accounts);
            }
        }
        notes.extend(apps.iter().filter_map(Played::note));
        let period = Period {
            since,
            until,
            now: until,
        };
        let question = Question {
            by: self.by,
            ..Question::default()
        };
        let history = History::whole(grid.days(), period);
        let report = Report::new(&history, accounts.runs, question);
        Ok(Replayed { report, notes })
    }
}

#[cfg(test)]
mod tests;
