//! The plan of a Job that waits, from one look at the forecasts to the next. Owners and sites
//! share it.

use krake_model::jobs::{JobState, JobStatus};
use krake_model::legacy::MORE;
use krake_model::{AppUid, Timestamp};
use krake_spec::definitions::Definitions;
use krake_workload::digest;

use crate::decide::SiteState;
use crate::window::{SPREAD_MS, Start, Window};

/// The seed of a Job's [`Window`].
pub fn seed(app: AppUid, job: &str) -> u64 {
    u64::from_str_radix(&digest(&format!("{app}/{job}").into()), 16).unwrap_or_default()
}

/// A Job that has not started.
#[derive(Clone, Copy, Debug)]
pub struct Waiting<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its window.
    pub window: Window,
    /// The plans that the application's status shows.
    pub shown: &'a [JobStatus],
    /// The application's annotation [`krake_model::keys::START_NOW`].
    pub start_now: &'a str,
}

impl Waiting<'_> {
    /// The plan for a start at `site` at a time, without any savings.
    pub fn at(&self, site: &str, start: Timestamp) -> JobStatus {
        JobStatus {
            name: self.name.to_owned(),
            site: site.to_owned(),
            state: JobState::Waiting,
            submitted: self.window.submitted,
            start,
            deadline: self.window.deadline,
            late: false,
            saves: Vec::new(),
            guessed: false,
            held: false,
            cause: None,
            barred: false,
            uncounted: false,
            hours: Vec::new(),
            pauses: 0,
        }
    }

    /// The plan that follows from the `best` start among `sites`. It is due unless its start is in
    /// the future. `None`: nothing speaks for waiting.
    pub fn plan(
        &self,
        best: Option<&Start>,
        (sites, definitions): (&[SiteState], &Definitions),
        now: Timestamp,
    ) -> Option<JobStatus> {
        if self.at("", now).is_named_in(self.start_now) {
            return None;
        }
        let window = &self.window;
        let before = self.shown.iter().find(|shown| {
            (&*shown.name, shown.state) == (self.name, JobState::Waiting)
                && (shown.submitted, shown.deadline) == (window.submitted, window.deadline)
                && shown.start <= window.latest_start()
                && sites.iter().any(|site| site.target.site == shown.site)
        });
        if let Some(before) = before.filter(|before| lacks_its_forecast(before, sites)) {
            return Some(before.clone());
        }
        let best = best?;
        let next = self.at(&best.target.site, best.at);
        // Gains are measured against a start now, so they vanish as the chosen time comes.
        let near = now.plus_millis(window.duration.as_millis() as i64 / 10 + SPREAD_MS as i64);
        let is_same = |before: &&JobStatus| {
            before.site == next.site
                && (before.start == next.start || before.start.max(next.start) <= near)
        };
        let (saves, guessed) = match before.filter(is_same) {
            Some(before) => (before.saves.clone(), before.guessed),
            None => (savings(best, definitions), best.is_guessed),
        };
        // Runs that moved with the clock would be a write to the catalog each time.
        let hours = best.hours.iter().filter(|_| best.at > now);
        Some(JobStatus {
            saves,
            guessed,
            hours: hours.copied().collect(),
            ..next
        })
    }
}

/// Whether the planned site has lost the kind of forecast that the plan rests on, as after a
/// restart or with a failed source. The plan is then the best that is known.
pub(crate) fn lacks_its_forecast(plan: &JobStatus, sites: &[SiteState]) -> bool {
    let planned = sites.iter().filter(|site| site.target.site == plan.site);
    let mut forecasts = planned.flat_map(|site| site.outlook.forecasts.values());
    !forecasts.any(|forecast| plan.guessed || forecast.published > 0)
}

/// The metrics that get better, each with its share and its values.
fn savings(start: &Start, definitions: &Definitions) -> Vec<String> {
    let saving = |(metric, (at_once, chosen)): (&String, &(f64, f64))| {
        let definition = definitions.get(metric)?;
        let percent = (100.0 * (at_once - chosen).abs() / at_once.abs()).round();
        let is_better = definition.position(*chosen) > definition.position(*at_once);
        let places = if at_once.abs() < 10.0 { 2 } else { 0 };
        let values = format!(
            "{chosen:.places$} instead of {at_once:.places$} {}",
            definition.unit
        );
        let more = if chosen > at_once { MORE } else { "" };
        (is_better && percent >= 1.0).then(|| match percent.is_finite() {
            true => format!("{percent}% {more}{metric} ({})", values.trim_end()),
            false => format!("{more}{metric} ({})", values.trim_end()),
        })
    };
    start.gains.iter().filter_map(saving).collect()
}
