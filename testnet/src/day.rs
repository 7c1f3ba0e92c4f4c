//! A day of changing metrics, played in a few minutes.
//!
//! A process of the testnet writes the present and the coming values to a file at each site, as a
//! cron job would. The site's node reads it through a metric source of the type `file`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, bail};
use krake_model::Timestamp;
use krake_model::forecast::HOURS_MAX;
pub use krake_replay::{Table, Times};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::process::{ProcessId, write_private};
use crate::profile::Profile;
use crate::site::POWER;
use crate::state::Directory;
use crate::testnet::companions::{NIGHTLY_AT, submit_nightly};

/// The day that the testnet brings. Its first lines say how it was made.
pub const WINTER: &str = include_str!("../../examples/day.csv");
const MINUTES: u32 = 24 * 60;
/// The name of the list of times in a site's file.
pub(crate) const TIMES: &str = "time";
/// The time after which the files are written again, so that their values do not become too old.
const RENEWAL: Duration = Duration::from_secs(10);
/// The shortest hour that nodes accept.
const HOUR_MIN: Duration = Duration::from_millis(100);
/// The most applications that a line of the log names.
const NAMED_MAX: usize = 6;

/// The site that heats a building in the built-in day.
const HEATED: &str = "dresden";

/// That site wants heat in the morning, and has a cap in the evening.
fn power_at(hour: i64) -> [(String, f64); 2] {
    let wanted = if (5..10).contains(&hour) { 200.0 } else { 0.0 };
    let limit = if (17..21).contains(&hour) {
        40.0
    } else {
        450.0
    };
    [(POWER[0].to_owned(), limit), (POWER[1].to_owned(), wanted)]
}

/// Values by metric.
type Values = BTreeMap<String, f64>;

/// The values of each site from each minute of the day on. A site has all its metrics at each step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Day {
    length: Duration,
    /// Whether it is the built-in day of the demo, with its nightly Job.
    has_job: bool,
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
    pub fn new(
        table: &Table,
        sites: &[&Profile],
        length: Duration,
        has_job: bool,
    ) -> anyhow::Result<Self> {
        let minutes: BTreeSet<i64> = table.minutes().collect();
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
                let is_heated = has_job && site.name == HEATED;
                let power = is_heated.then(|| power_at(minute / 60));
                let values = power.into_iter().flatten().chain(values);
                let step = steps.entry(*minute as u32).or_default();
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
        Ok(Self {
            length,
            has_job,
            steps,
        })
    }

    fn hour(&self) -> Duration {
        (self.length / 24).clamp(HOUR_MIN, Duration::from_secs(3600))
    }

    /// When a minute is played.
    fn time(&self, begun: Timestamp, minute: u32) -> Timestamp {
        begun.plus_millis((self.length * minute / MINUTES).as_millis() as i64)
    }

    /// The file of each site: lists of the present values and of the coming ones. Before the day
    /// has `begun`, it has only its first values. After its end, the last ones stay.
    fn meters(&self, begun: Option<Timestamp>, now: Timestamp) -> BTreeMap<&String, Value> {
        let time = |minute: &u32| begun.map(|begun| self.time(begun, *minute));
        let is_past = |minute: &&u32| time(minute).is_some_and(|time| time <= now);
        let present = self.steps.keys().filter(is_past).count().saturating_sub(1);
        let mut rest = self.steps.iter().skip(present);
        let mut steps = Vec::from_iter(rest.next().map(|(_, step)| (now, step)));
        steps.extend(rest.filter_map(|(minute, step)| Some((time(minute)?, step))));
        if let Some((time, last)) = steps.last().copied().filter(|_| begun.is_some()) {
            let ahead = self.hour().as_millis() as i64 * HOURS_MAX as i64;
            steps.push((time.plus_millis(ahead), last));
        }
        let mut files = BTreeMap::<_, BTreeMap<&str, Vec<Value>>>::new();
        for (time, step) in steps {
            for (site, values) in step {
                let lists = files.entry(site).or_default();
                lists.entry(TIMES).or_default().push(json!(time));
                for (metric, value) in values {
                    lists.entry(metric).or_default().push(json!(value));
                }
            }
        }
        files
            .into_iter()
            .map(|(site, lists)| (site, json!(lists)))
            .collect()
    }

    fn write(&self, directory: &Directory, begun: Option<Timestamp>) -> anyhow::Result<()> {
        self.meters(begun, now())
            .iter()
            .try_for_each(|(site, lists)| {
                write_private(&directory.meters(site), &serde_json::to_vec(lists)?)
            })
    }

    /// Keeps the files fresh until a time.
    async fn until(
        &self,
        directory: &Directory,
        begun: Timestamp,
        time: Timestamp,
    ) -> anyhow::Result<()> {
        loop {
            self.write(directory, Some(begun))?;
            match time.millis_since(now()) {
                0 => return Ok(()),
                left => tokio::time::sleep(RENEWAL.min(Duration::from_millis(left))).await,
            }
        }
    }

    /// The state of a testnet that is about to play this day.
    pub fn playing(&self) -> Playing {
        let first = self.steps.values().take(1).flatten();
        let metrics = first.map(|(site, values)| (site.clone(), values.keys().cloned().collect()));
        Playing {
            metrics: metrics.collect(),
            hour: Some(self.hour()),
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
        write_private(&directory.day_period(), b"")?;
        self.write(directory, None)
    }
}

fn now() -> Timestamp {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    Timestamp::from_millis(since.as_millis() as i64)
}

/// Plays the day of a testnet once, and then keeps its last values fresh. `tell` gets a line for
/// each step, and the report.
///
/// # Errors
/// When the day cannot be read, or a file of a site cannot be written.
pub async fn play(directory: &Directory, tell: impl Fn(&str)) -> anyhow::Result<()> {
    let file = directory.day();
    let day = std::fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let day: Day = serde_json::from_slice(&day)?;
    // Nodes count their hours from 1970, and those of the day must be the same.
    let (now, hour) = (now(), day.hour().as_millis() as i64);
    let begun = now.plus_millis(-(now.as_millis() % hour));
    let end = day.time(begun, MINUTES);
    write_private(&directory.day_period(), &serde_json::to_vec(&[begun, end])?)?;
    for (minute, step) in &day.steps {
        day.until(directory, begun, day.time(begun, *minute))
            .await?;
        if day.has_job && *minute == NIGHTLY_AT {
            let submit = async |node: NodeClient| submit_nightly(&node, day.hour()).await;
            if ask(directory, step, submit).await.is_none() {
                tell("No node has accepted the nightly Job.");
            }
        }
        tell(&line(*minute, step, &applications(directory, step).await));
    }
    day.until(directory, begun, end).await?;
    tell("24:00  The day is over. The sites keep their last values, and reports end here.");
    // Sites store their accounts twelve times an hour.
    day.until(directory, begun, end.plus_millis(hour / 6 + 2000))
        .await?;
    for step in day.steps.values().take(1) {
        let report =
            async |node: NodeClient| Ok(serde_json::from_value(node.get("/v1/report").await?)?);
        if let Some(report) = ask(directory, step, report).await {
            tell(&format!("\n{}", krake_cli::report_text(&report)));
        }
    }
    day.until(directory, begun, Timestamp::from_millis(i64::MAX))
        .await
}

/// The answer of the first node that gives one.
async fn ask<T>(
    directory: &Directory,
    step: &BTreeMap<String, Values>,
    question: impl AsyncFn(NodeClient) -> anyhow::Result<T>,
) -> Option<T> {
    for site in step.keys() {
        let node = NodeClient::new(site, &directory.socket(site)).ok()?;
        // A paused site must not hold up the day.
        if let Ok(Ok(answer)) = tokio::time::timeout(Duration::from_secs(2), question(node)).await {
            return Some(answer);
        }
    }
    None
}

/// All applications, as the first node that answers knows them.
async fn applications(directory: &Directory, step: &BTreeMap<String, Values>) -> Value {
    let path = format!("/apis/krake.dev/v1/applications?consistency=local&limit={NAMED_MAX}");
    let list = async |node: NodeClient| Ok(node.get(&path).await?);
    ask(directory, step, list).await.unwrap_or_default()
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
        let name = app["metadata"]["name"].as_str().unwrap_or_default();
        if app["status"]["jobs"][0]["state"] == "Waiting" {
            let _ = write!(line, "  {name} waits");
            continue;
        }
        let Some(site) = site else {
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
    use super::*;
    use crate::profile::profiles;

    fn day(text: &str, sites: usize) -> anyhow::Result<Day> {
        let sites = profiles(sites);
        let sites: Vec<&Profile> = sites.iter().collect();
        let table = Table::read(text, Times::OfDay)?;
        Day::new(&table, &sites, Duration::from_secs(24), false)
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
    fn a_site_knows_the_rest_of_the_day_and_keeps_its_last_values() {
        let day = day("hour,site,carbon\n0,DE,3\n6,DE,2\n12,DE,1\n", 1).unwrap();
        let at = |seconds: i64| Timestamp::from_millis(seconds * 1000);
        let file = |begun, now| day.meters(begun, at(now)).into_values().next().unwrap();
        assert_eq!(file(None, 7), json!({"time": [at(7)], "carbon": [3.0]}));
        let morning = json!({"time": [at(7), at(12), at(60)], "carbon": [2.0, 1.0, 1.0]});
        assert_eq!(file(Some(at(0)), 7), morning);
        assert_eq!(file(Some(at(0)), 99)["carbon"], json!([1.0, 1.0]));
    }

    #[test]
    fn a_day_for_other_sites_is_refused() {
        let error = day("hour,site,carbon\n0,tokyo,400\n", 2).unwrap_err();
        assert!(error.to_string().contains("stockholm (SE-SE3)"), "{error}");
    }
}
