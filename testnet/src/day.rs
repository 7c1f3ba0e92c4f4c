//! A day of changing metrics, played in a few minutes.
//!
//! A process of the testnet writes each step's values to a file at each site, as a cron job would.
//! The site's node reads it through a metric source of the type `file`.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::table::Table;
use crate::client::NodeClient;
use crate::process::{ProcessId, write_private};
use crate::profile::Profile;
use crate::state::Directory;

/// The day that the testnet brings. Its first lines say how it was made.
pub const WINTER: &str = include_str!("../../examples/day.csv");
const MINUTES: u32 = 24 * 60;
/// The shortest hour that nodes accept.
const HOUR_MIN: Duration = Duration::from_millis(100);
/// The most applications that a line of the log names.
const NAMED_MAX: usize = 5;

/// Values by metric.
type Values = BTreeMap<String, f64>;

/// The values of each site from each minute of the day on. A site has all its metrics at each step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Day {
    length: Duration,
    steps: BTreeMap<u32, BTreeMap<String, Values>>,
}

/// What the state of a testnet says about its day.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Playing {
    /// The metrics that each site reads from its file.
    pub metrics: BTreeMap<String, BTreeSet<String>>,
    /// The time in which an hour is played.
    #[serde(default)]
    pub hour: Option<Duration>,
    /// The process that writes the files.
    pub player: Option<ProcessId>,
}

impl Day {
    /// Gives the rows of a table to the sites that they name: by the site's name, else by its grid
    /// zone, else by its country. A value applies until the next one, and the first one also before
    /// its time.
    ///
    /// # Errors
    /// When the table names none of the sites.
    pub fn new(table: &Table, sites: &[&Profile], length: Duration) -> anyhow::Result<Self> {
        let minutes: BTreeSet<u32> = table.minutes().collect();
        let mut steps = BTreeMap::<u32, BTreeMap<String, Values>>::new();
        for site in sites {
            let names = [&site.name, &site.grid_zone, &site.country];
            let Some(metrics) = names.into_iter().find_map(|name| table.of(name)) else {
                continue;
            };
            for minute in &minutes {
                let values = metrics.iter().filter_map(|(metric, values)| {
                    let before = values.range(..=minute).next_back();
                    let (_, value) = before.or_else(|| values.first_key_value())?;
                    Some((metric.clone(), *value))
                });
                let step = steps.entry(*minute).or_default();
                step.insert(site.name.clone(), values.collect());
            }
        }
        if steps.is_empty() {
            let known = sites.iter().take(10);
            let known = known.map(|site| format!("{} ({})", site.name, site.grid_zone));
            bail!(
                "the day has no values for any site of the testnet: write a name, grid zone or country into the column `site`. The sites are {}",
                known.collect::<Vec<_>>().join(", ")
            );
        }
        Ok(Self { length, steps })
    }

    /// The state of a testnet that is about to play this day.
    pub fn playing(&self) -> Playing {
        let first = self.steps.values().take(1).flatten();
        let metrics = first.map(|(site, values)| (site.clone(), values.keys().cloned().collect()));
        Playing {
            metrics: metrics.collect(),
            hour: Some((self.length / 24).clamp(HOUR_MIN, Duration::from_secs(3600))),
            player: None,
        }
    }

    /// Stores the day for [`play`], and gives each site its first values.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn prepare(&self, directory: &Directory) -> anyhow::Result<()> {
        write_private(&directory.day(), &serde_json::to_vec(self)?)?;
        write_private(&directory.day_log(), b"")?;
        let mut first = self.steps.values().take(1);
        first.try_for_each(|step| write_step(directory, step))
    }
}

fn write_step(directory: &Directory, step: &BTreeMap<String, Values>) -> anyhow::Result<()> {
    step.iter().try_for_each(|(site, values)| {
        write_private(&directory.meters(site), &serde_json::to_vec(values)?)
    })
}

/// Plays the day of a testnet once. `tell` gets a line for each step.
///
/// # Errors
/// When the day cannot be read, or a file of a site cannot be written.
pub async fn play(directory: &Directory, tell: impl Fn(&str)) -> anyhow::Result<()> {
    let file = directory.day();
    let day = std::fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let day: Day = serde_json::from_slice(&day)?;
    let begun = tokio::time::Instant::now();
    for (minute, step) in &day.steps {
        tokio::time::sleep_until(begun + day.length * *minute / MINUTES).await;
        write_step(directory, step)?;
        tell(&line(*minute, step, &applications(directory, step).await));
    }
    tokio::time::sleep_until(begun + day.length).await;
    tell("24:00  The day is over. The sites keep their last values.");
    Ok(())
}

/// All applications, as the first node that answers knows them.
async fn applications(directory: &Directory, step: &BTreeMap<String, Values>) -> Value {
    let path = format!("/apis/krake.dev/v1/applications?consistency=local&limit={NAMED_MAX}");
    let ask = async {
        for site in step.keys() {
            if let Ok(node) = NodeClient::new(site, &directory.socket(site))
                && let Ok(list) = node.get(&path).await
            {
                return list;
            }
        }
        Value::Null
    };
    // A paused site must not hold up the day.
    let asked = tokio::time::timeout(Duration::from_secs(1), ask).await;
    asked.unwrap_or_default()
}

/// The time, and where each application runs, with the values of its site if it is the only one.
fn line(minute: u32, step: &BTreeMap<String, Values>, applications: &Value) -> String {
    let mut line = format!("{:02}:{:02}", minute / 60, minute % 60);
    let apps = applications["items"]
        .as_array()
        .map_or(&[][..], Vec::as_slice);
    for app in apps {
        let mut copies = app["status"]["copies"].as_array().into_iter().flatten();
        let active = copies.find(|copy| copy["role"] == "active");
        let site = active.and_then(|copy| copy["site"].as_str());
        let (Some(name), Some(site)) = (app["metadata"]["name"].as_str(), site) else {
            continue;
        };
        let _ = write!(line, "  {name} at {site}");
        if let Some(values) = step.get(site).filter(|_| apps.len() == 1) {
            let values = values.iter().map(|(name, value)| format!("{name} {value}"));
            let _ = write!(line, " ({})", values.collect::<Vec<_>>().join(", "));
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::profile::profiles;

    fn day(text: &str, sites: usize) -> anyhow::Result<Day> {
        let sites = profiles(sites);
        let sites: Vec<&Profile> = sites.iter().collect();
        Day::new(&Table::read(text.as_bytes())?, &sites, Duration::ZERO)
    }

    #[test]
    fn the_day_of_the_testnet_has_each_hour_for_its_five_sites() {
        let day = day(WINTER, 5).unwrap();
        assert_eq!(day.steps.len(), 24);
        let metrics = day.playing().metrics;
        assert_eq!(metrics.len(), 5);
        assert!(metrics.values().all(|of| of.iter().eq(["carbon", "price"])));
    }

    #[test]
    fn a_value_applies_until_the_next_one_and_names_go_before_zones() {
        let text = "hour,site,carbon,price\n\
            0,DE,300,\n6,DE,,0.2\n12,DE,100,\n3,SE-SE3,9,\n3,Stockholm,20,\n";
        let day = day(text, 3).unwrap();
        let at = |hour: u32, site: &str| json!(day.steps[&(hour * 60)].get(site));
        assert_eq!(at(0, "dresden"), json!({"carbon": 300.0, "price": 0.2}));
        assert_eq!(at(6, "dresden"), json!({"carbon": 300.0, "price": 0.2}));
        assert_eq!(at(12, "dresden"), json!({"carbon": 100.0, "price": 0.2}));
        assert_eq!(at(0, "stockholm"), json!({"carbon": 20.0}));
        assert_eq!(at(0, "paris"), Value::Null);
    }

    #[test]
    fn a_day_for_other_sites_is_refused() {
        let error = day("hour,site,carbon\n0,tokyo,400\n", 2).unwrap_err();
        assert!(error.to_string().contains("stockholm (SE-SE3)"), "{error}");
    }
}
