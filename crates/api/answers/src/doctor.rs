//! The rules by which `krakectl doctor` and the dashboard find problems in the answers of a node.

mod applications;
mod causes;
mod links;
mod metrics;

use itertools::Itertools as _;
use krake_model::{AppKey, Timestamp, Viewed as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use self::applications::{is_at_rest, of_drained};
pub(crate) use self::applications::{name_of, of_data, of_staying, of_transfers};
pub use self::causes::{Resident, diagnose, of_overload};
pub use self::links::{Relayed, note_on_relays, of_only_relays};
pub use self::metrics::{Reported, of_lacking_metrics};
use crate::status::ConsensusPeers;

/// The most applications that are named.
pub const APPLICATIONS_MAX: usize = 20;

/// How urgent a finding is. The worst comes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Severity {
    /// Applications are down, lack their data, or cannot be changed.
    Critical,
    /// Something does not work, or the next failure would cost more than it should.
    #[default]
    Major,
    /// It can wait for the next working day.
    Minor,
}

impl Severity {
    /// The word for it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Major => "major",
            Self::Minor => "minor",
        }
    }
}

/// A problem of the federation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Finding {
    /// What is wrong.
    pub problem: String,
    /// How to fix it. The safe step comes first.
    pub help: String,
    /// How urgent it is.
    pub severity: Severity,
    /// When it began, if that is known.
    pub since: Option<Timestamp>,
    /// What it means for applications, if the problem does not say that.
    pub impact: Vec<String>,
    /// The sites that it is about.
    pub sites: Vec<String>,
    /// The first applications that it affects, as `NAMESPACE/NAME`.
    pub applications: Vec<String>,
    /// The plain Job that it names, as `NAMESPACE/NAME`, or `NAMESPACE/KIND/NAME` for other kinds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// The failed Job that it names, whose pods tell the cause. The key has the form of a plain
    /// Job's, also for the Job of an Application.
    #[serde(skip)]
    pub failed_job: Option<AppKey>,
    /// Whether it affects all applications at its sites.
    #[serde(skip)]
    is_of_whole_site: bool,
    /// Whether a finding about one of its sites says the same.
    #[serde(skip)]
    pub(crate) is_symptom: bool,
    /// The namespace and the cause, if it is about a plain Job that is placed by itself.
    #[serde(skip)]
    pub(crate) batch: Option<(String, String)>,
    /// The labels of the Jobs that have this problem, beginning with the one that it names.
    #[serde(skip)]
    pub(crate) jobs: Vec<String>,
    /// The `batch` of findings that say the same in more detail.
    #[serde(skip)]
    pub(crate) repeats: Option<(String, String)>,
}

impl Finding {
    /// A problem and how to fix it.
    pub fn new(problem: impl Into<String>, help: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            help: help.into(),
            ..Self::default()
        }
    }

    /// Sets how urgent it is.
    #[must_use]
    pub fn rated(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// Names a site that it is about. While that site is silent, its silence counts as the cause.
    #[must_use]
    pub fn at(mut self, site: &str) -> Self {
        self.sites.push(site.to_owned());
        self
    }

    /// Names an application that it affects.
    #[must_use]
    pub fn of(mut self, application: &str) -> Self {
        self.applications.push(application.to_owned());
        self
    }

    /// Names the plain Job that it is about, and the other Jobs with its problem.
    pub(crate) fn name_jobs(&mut self, namespace: &str, labels: Vec<String>) {
        self.job = labels.first().map(|label| format!("{namespace}/{label}"));
        self.jobs = labels;
    }

    /// Takes the beginning from a time in an object.
    fn since(self, time: &Value) -> Self {
        let since = Timestamp::deserialize(time).ok();
        Self { since, ..self }
    }

    fn at_all_of(self, site: &str) -> Self {
        Self {
            is_of_whole_site: true,
            ..self.at(site)
        }
    }
}

/// Names of groups with ranges, such as `meta, 0–3, 7`.
pub fn ranges(groups: &[&str]) -> String {
    let number = |group: &str| -> Option<u32> {
        let digits = group.trim_start_matches(|c: char| !c.is_ascii_digit());
        digits.parse().ok()
    };
    let mut words: Vec<String> = groups
        .iter()
        .filter(|group| number(group).is_none())
        .map(|group| (*group).to_owned())
        .collect();
    let mut numbers: Vec<u32> = groups.iter().filter_map(|group| number(group)).collect();
    numbers.sort_unstable();
    let mut rest = &numbers[..];
    while let Some((first, _)) = rest.split_first() {
        let length = rest
            .iter()
            .zip(*first..)
            .take_while(|(found, wanted)| **found == *wanted)
            .count();
        let last = rest[length - 1];
        words.push(match length {
            1 => format!("{first}"),
            _ => format!("{first}-{last}"),
        });
        rest = &rest[length..];
    }
    words.join(", ")
}

/// The finding for a node that refuses to describe its catalog, with the reason that it gives.
pub fn of_refusal(site: &str, reason: String) -> Finding {
    Finding::new(reason, format!("the log of {site} says more"))
}

/// Problems with members: no connection, an unavailable catalog, or reluctance to lead.
pub fn of_peers(peers: &ConsensusPeers) -> Vec<Finding> {
    let asked = &peers.served_by;
    let mut findings = Vec::new();
    for peer in &peers.peers {
        let site = &peer.site;
        if !peer.connected {
            let addresses = match &peer.addresses[..] {
                [] => "no address".to_owned(),
                addresses => addresses.join(", "),
            };
            findings.push(Finding::new(
                format!("{asked} is not connected to {site} ({addresses})"),
                format!("check that its node runs and that {asked} can reach it there; to change the address, set `peers.advertise` at {site} or, if {asked} cannot learn the new address from other nodes, `peers.contacts` at {asked}"),
            ).at(site));
        } else if peer.state == "Silent" {
            findings.push(Finding::new(
                format!("the catalog of {site} does not answer, although its node runs"),
                "run `krakectl doctor` there, because its machine may be overloaded; otherwise its log says why, and a restart of its node helps",
            ).at(site));
        } else if peer.reluctant {
            findings.push(Finding::new(
                format!(
                    "leadership moves away from {site}: its disk is slow, or a replica there failed"
                ),
                "its log says which; check what else uses the disk, or report the failure",
            ).at(site).rated(Severity::Minor));
        }
    }
    findings
}

/// The finding for a site whose backends all fail. A site without backends only votes, and is
/// healthy.
pub fn of_backends(site: &Value) -> Option<Finding> {
    let name = site.view().try_name()?;
    let backends: &Map<String, Value> = site.pointer("/status/backends")?.as_object()?;
    let is_healthy = |backend: &Value| backend["healthy"] == true;
    if backends.is_empty() || backends.values().any(is_healthy) {
        return None;
    }
    let reasons: Vec<String> = backends
        .iter()
        .map(|(backend, state)| {
            let reason = state["message"].as_str().unwrap_or_default();
            format!("{backend}: {reason}")
        })
        .collect();
    let silent = backends.values().map(|backend| &backend["silentSince"]);
    let latest = silent.max_by_key(|since| since.as_str())?;
    Some(Finding::new(
        format!("{name} has no healthy backend ({})", reasons.join("; ")),
        format!(
            "check that its cluster or cloud runs, and that [[backends]] at {name} gives access to it"
        ),
    ).at_all_of(name).since(latest))
}

fn urgency(one: &Finding) -> (Severity, &str) {
    (one.severity, &one.problem)
}

/// Names the other Jobs that have the problem of a finding.
fn with_other_jobs(finding: &Finding) -> Finding {
    let others = finding.jobs.iter().unique().skip(1).sorted().collect_vec();
    let names = causes::named(&others, APPLICATIONS_MAX);
    let mut finding = finding.clone();
    finding.impact.extend(match others.len() {
        0 => None,
        1 => Some(format!(
            "1 more Job of its namespace has this problem: {names}"
        )),
        more => Some(format!(
            "{more} more Jobs of its namespace have this problem: {names}"
        )),
    });
    finding
}

/// The most urgent of the findings about applications. Jobs have one for each namespace and cause.
pub fn worst<'a>(findings: impl Iterator<Item = &'a Finding>) -> Vec<Finding> {
    let (of_jobs, mut of_apps): (Vec<_>, Vec<_>) = findings.partition(|one| one.batch.is_some());
    let mut batches = of_jobs.into_iter().into_group_map_by(|one| &one.batch);
    // The namespace also knows the Jobs that have no Application now.
    of_apps.retain(|one| {
        batches
            .get_mut(&one.repeats)
            .map(|all| all.push(one))
            .is_none()
    });
    let batches = Vec::from_iter(batches.values().filter_map(|all| {
        let detailed = all.iter().filter(|one| one.batch.is_some());
        let mut first = (*detailed.min_by_key(|one| urgency(one))?).clone();
        first
            .jobs
            .extend(all.iter().flat_map(|one| one.jobs.clone()));
        Some(first)
    }));
    let all = of_apps.iter().copied().chain(&batches);
    let (symptoms, others): (Vec<_>, Vec<_>) = all.partition(|one| one.is_symptom);
    let first = [others, symptoms].map(|all| {
        all.into_iter()
            .k_smallest_by_key(APPLICATIONS_MAX, |one| urgency(one))
    });
    first.into_iter().flatten().map(with_other_jobs).collect()
}
