//! One finding for each cause. A silent site or an overloaded machine has many symptoms, and they
//! all become part of its finding.

use itertools::Itertools as _;
use krake_model::AppKey;
use krake_model::command::Action;
use krake_model::plain::app_of;
use krake_workload::data::deletion::data_of;
use krake_workload::list;
use serde_json::Value;

use super::applications::is_at_rest;
use super::{APPLICATIONS_MAX, Finding, Severity};
use crate::status::{FederationStatus, SiteStatus};
use crate::transfers::standby_of;

/// How long a site must be silent before its removal is proposed. A removal cannot be taken back,
/// and most outages are shorter.
const REMOVAL_AFTER_MILLIS: u64 = 3_600_000;
/// With more processes for each core, nodes miss heartbeats, and groups lose their leaders.
const LOAD_MAX: f64 = 20.0;
/// An election takes about a second, and may fail a few times.
const ELECTION_SECONDS: u64 = 10;
/// The most sites that a sentence names, and the most symptoms that a finding repeats.
const NAMED_MAX: usize = 5;

/// Where an application is, as far as the findings about sites need it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resident {
    /// The site of each copy, and whether that copy is meant to run.
    copies: Vec<(String, bool)>,
    has_data: bool,
    /// The site of its standby, once that has data.
    standby: Option<String>,
}

impl Resident {
    /// Reads an Application.
    pub fn of(app: &Value) -> Self {
        let (copies, runs) = (list(&app["status"], "copies").iter(), !is_at_rest(app));
        let copies = copies.filter_map(|copy| {
            Some((
                copy["site"].as_str()?.to_owned(),
                runs && copy["role"] == "active",
            ))
        });
        Self {
            copies: copies.collect(),
            has_data: !data_of(app).is_empty(),
            standby: standby_of(app).and_then(|one| one.captured_at.and(Some(one.site))),
        }
    }

    /// The sites of all its copies.
    pub fn sites(&self) -> impl Iterator<Item = &String> + Clone {
        self.copies.iter().map(|(site, _)| site)
    }

    pub(crate) fn runs_at(&self, is_meant: impl Fn(&String) -> bool) -> bool {
        (self.copies.iter()).any(|(site, is_active)| *is_active && is_meant(site))
    }
}

type Residents<'a> = [(&'a AppKey, &'a Resident)];

pub(super) fn named<T: ToString>(all: &[T], most: usize) -> String {
    let first = all.iter().take(most).map(T::to_string).join(", ");
    match all.len().saturating_sub(most) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// A number of applications with its verb, unless there are none.
fn counted(apps: &[AppKey], one: &str, several: &str) -> Option<String> {
    match apps.len() {
        0 => None,
        1 => Some(format!("1 application {one}")),
        count => Some(format!("{count} applications {several}")),
    }
}

/// The applications for which something holds. A Job counts as its namespace's application.
fn keys(residents: &Residents<'_>, holds: impl Fn(&Resident) -> bool) -> Vec<AppKey> {
    let found = residents.iter().filter(|(_, one)| holds(one));
    let found = found.map(|(key, _)| {
        if key.is_job() {
            app_of(&key.namespace)
        } else {
            (*key).clone()
        }
    });
    found.unique().collect()
}

fn affecting(finding: Finding, apps: impl IntoIterator<Item = AppKey>) -> Finding {
    let named = apps.into_iter().take(APPLICATIONS_MAX);
    named.fold(finding, |finding, app| finding.of(&app.to_string()))
}

/// The warning for an answering node whose machine is overloaded.
pub fn of_overload(status: &FederationStatus) -> Option<Finding> {
    let (load, site) = (status.load_per_core?, &status.served_by);
    (load >= LOAD_MAX).then(|| Finding {
        sites: vec![site.clone()],
        ..Finding::new(
            format!("the machine of {site} is overloaded, with {load:.0} processes for each core"),
            "find what uses its processors or its disk (`top`), and stop that; a restart of the node does not help",
        )
    })
}

/// The finding for a node on whose side some groups have no majority. It cannot tell whether the
/// other sites are down, so it proposes nothing that cannot be taken back.
fn of_minority(status: &FederationStatus, stuck: usize, residents: &Residents<'_>) -> Finding {
    let asked = &status.served_by;
    let away = status.sites.iter().filter(|site| site.state != "Alive");
    let silent = Vec::from_iter(away.clone().filter(|site| site.is_silent()));
    // A site that has just left or joined may vote without being listed.
    let voters = status.without_quorum().flat_map(|group| &group.voters);
    let missing = away
        .map(|site| &site.name)
        .chain(voters.filter(|one| !status.is_alive(one)));
    let names = named(&Vec::from_iter(missing.sorted().dedup()), NAMED_MAX);
    let addresses = Vec::from_iter(silent.iter().filter_map(|site| site.addresses.first()));
    let addresses = match named(&addresses, NAMED_MAX) {
        none if none.is_empty() => none,
        some => format!(" to {some}"),
    };
    let which = if stuck < status.groups.len() {
        "some "
    } else {
        ""
    };
    let cause = match status.isolated {
        true => format!("{asked} has lost contact with most other sites ({names})"),
        false => format!("too few sites vote without {names}"),
    };
    let sites = Vec::from_iter(silent.iter().map(|site| site.name.clone()));
    let there = keys(residents, |one| one.runs_at(|site| sites.contains(site)));
    let unknown = counted(
        &there,
        "is at one of these sites, and its state is unknown",
        "are at these sites, and their state is unknown",
    );
    let here = format!(
        "applications at the sites that {asked} reaches keep running, except exclusive ones"
    );
    // Overload can make a node miss the others, but they may as well be down.
    let overload = of_overload(status).map(|overload| overload.problem);
    let finding = Finding {
        severity: Severity::Critical,
        // The majority was lost with the last of them.
        since: silent.iter().filter_map(|site| site.silent_since).max(),
        impact: [unknown, Some(here), overload]
            .into_iter()
            .flatten()
            .collect(),
        sites,
        ..Finding::new(
            format!("{cause}: {which}applications cannot be changed now"),
            format!(
                "ask one of those sites with `krakectl doctor`. If it answers, fix the network of {asked} (TCP or UDP{addresses}); if not, start their nodes. Only if they will never come back, see docs/operate/recovery.md"
            ),
        )
    };
    affecting(finding, there)
}

/// The finding for a silent site, on the side of the majority.
fn of_silent(status: &FederationStatus, site: &SiteStatus, residents: &Residents<'_>) -> Finding {
    let (name, asked) = (&site.name, &status.served_by);
    let has_copy = |one: &Resident| one.sites().any(|site| site == name);
    let is_here = |one: &Resident| one.runs_at(|site| site == name);
    let is_elsewhere = |one: &Resident| one.runs_at(|site| site != name);
    let waiting = keys(residents, |one| is_here(one) && !is_elsewhere(one));
    let weakened = keys(residents, |one| is_here(one) && is_elsewhere(one));
    let gone = keys(residents, |one| {
        has_copy(one) && !is_here(one) && is_elsewhere(one)
    });
    let at = match site.addresses.first() {
        Some(address) => format!(" at {address}"),
        None => String::new(),
    };
    let start = format!("start its node, or check that {asked} reaches it{at} (TCP or UDP)");
    let (problem, mut help, severity) = match &*site.state {
        "Unknown" => (
            format!("{name} has not been heard yet"),
            format!("wait a moment; if it stays silent, {start}"),
            Severity::Minor,
        ),
        "Restarting" => (
            format!("{name} is restarting: its node shut down gracefully"),
            "start its node; most of its applications wait up to 2 minutes before they fail over"
                .to_owned(),
            Severity::Minor,
        ),
        state => (
            format!("{name} is {}", state.to_lowercase()),
            start,
            match state == "Lost" && !waiting.is_empty() {
                true => Severity::Critical,
                false => Severity::Major,
            },
        ),
    };
    let has_standby = |one: &Resident| one.standby.as_ref().is_some_and(|at| status.is_alive(at));
    let protected = keys(residents, |one| is_here(one) && has_standby(one));
    if site.state == "Lost" && !protected.is_empty() {
        let commands = Vec::from_iter(protected.iter().map(|app| app.command(Action::UseStandby)));
        help = format!(
            "{help}. If you cannot wait, start from the standby, which lacks the latest writes: {}",
            named(&commands, NAMED_MAX)
        );
    }
    let silence = status.now.zip(site.silent_since);
    if silence.is_some_and(|(now, since)| now.millis_since(since) >= REMOVAL_AFTER_MILLIS) {
        let data = match &keys(residents, |one| one.has_data && has_copy(one))[..] {
            [] => String::new(),
            apps => format!("the data of {}, and ", named(apps, APPLICATIONS_MAX)),
        };
        help = format!(
            "{help}. If it will never come back, `krakectl delete site {name} --force` removes it. That leaves behind {data}any volumes that `krakectl get volumes -A` lists there"
        );
    }
    let impact = [
        counted(
            &waiting,
            "has its only copy there, and may be down",
            "have their only copy there, and may be down",
        ),
        counted(
            &weakened,
            "has one of its copies there",
            "have one of their copies there",
        ),
        counted(
            &gone,
            "has moved to another site",
            "have moved to other sites",
        ),
    ];
    let finding = Finding {
        severity,
        since: site.silent_since,
        impact: impact.into_iter().flatten().collect(),
        ..Finding::new(problem, help).at(name)
    };
    affecting(
        finding,
        [waiting, weakened, gone].concat().into_iter().unique(),
    )
}

/// The problems that a node's status shows, apart from silent sites and missing majorities.
fn of_catalog(status: &FederationStatus, leaderless: usize) -> Vec<Finding> {
    let (mut findings, asked) = (Vec::new(), &status.served_by);
    let has_leaders = status.groups.iter().all(|group| group.leader.is_some());
    if status.sites.is_empty() || (has_leaders && status.catalog_age_seconds.is_none()) {
        findings.push(Finding::new(
            format!("{asked} does not have the whole catalog yet"),
            format!("it copies the catalog from the other nodes; if that does not end, the log of {asked} says why"),
        ));
    }
    for SiteStatus { name, .. } in status.sites.iter().filter(|site| site.state == "ReadOnly") {
        let finding = Finding::new(
            format!("{name} is read-only: its disk is full or hangs (see its log)"),
            "free space on the disk of its data directory; it then recovers by itself",
        );
        findings.push(finding.at_all_of(name));
    }
    if leaderless > 0 {
        let all = status.groups.len();
        let finding = Finding::new(
            format!(
                "there is no leader for {leaderless} of the catalog's {all} groups: their applications cannot be changed now"
            ),
            "an election takes seconds; if this lasts, `krakectl consensus status` shows which voters take no part, and their logs say why",
        );
        let finding = match of_overload(status) {
            Some(Finding { problem, help, .. }) => Finding::new(
                format!("{problem}; {}", finding.problem),
                format!("{help}. After that, {}", finding.help),
            ),
            None => finding,
        };
        let mut vacant = status.groups.iter().filter(|group| group.leader.is_none());
        let lasts = vacant.any(|it| {
            it.leaderless_seconds
                .is_none_or(|it| it >= ELECTION_SECONDS)
        });
        findings.push(finding.rated(match lasts {
            true => Severity::Critical,
            false => Severity::Minor,
        }));
    }
    findings
}

/// All findings, the worst first: those of a node's status, and the `others` that have another
/// cause. `residents` are the applications that the user may see.
pub fn diagnose(
    status: &FederationStatus,
    others: Vec<Finding>,
    residents: &Residents<'_>,
) -> Vec<Finding> {
    let stuck = status.without_quorum().count();
    let leaderless = status.groups.iter().filter(|group| group.leader.is_none());
    let (mut causes, leaderless) = match stuck {
        0 => {
            let silent = status.sites.iter().filter(|site| site.is_silent());
            let causes = silent.map(|site| of_silent(status, site, residents));
            (Vec::from_iter(causes), leaderless.count())
        }
        _ => (vec![of_minority(status, stuck, residents)], 0),
    };
    if let Some(why) = &status.pause {
        // The node has not looked at its site yet, so all other findings would be false.
        let help = "pods keep running meanwhile, except exclusive ones: see docs/upgrade.md";
        causes.insert(0, Finding::new(why, help));
        return causes;
    }
    let (symptoms, others): (Vec<_>, Vec<_>) = others.into_iter().partition(|one| one.is_symptom);
    let mut rest = Vec::new();
    for mut finding in of_catalog(status, leaderless).into_iter().chain(others) {
        let is_about = |site: &String| finding.sites.contains(site);
        if let Some(cause) = causes
            .iter_mut()
            .find(|cause| cause.sites.iter().any(is_about))
        {
            if !finding.applications.is_empty() && cause.impact.len() < NAMED_MAX {
                cause.impact.push(finding.problem);
            }
            let all = cause.applications.drain(..).chain(finding.applications);
            cause.applications = all.unique().take(APPLICATIONS_MAX).collect();
            continue;
        }
        if finding.is_of_whole_site {
            let there = keys(residents, |one| one.runs_at(is_about));
            finding
                .impact
                .extend(counted(&there, "is there", "are there"));
            finding = affecting(finding, there);
        }
        rest.push(finding);
    }
    for symptom in symptoms.into_iter().filter(|_| stuck == 0) {
        let mut of_sites = causes
            .iter_mut()
            .chain(rest.iter_mut().filter(|one| one.is_of_whole_site));
        match of_sites.find(|cause| cause.sites.iter().any(|site| symptom.sites.contains(site))) {
            Some(cause) => cause.severity = cause.severity.min(symptom.severity),
            None => rest.push(symptom),
        }
    }
    causes.append(&mut rest);
    causes.sort_by_key(|finding| (finding.severity, finding.applications.is_empty()));
    causes
}

#[cfg(test)]
mod tests {
    use krake_model::Timestamp;
    use serde_json::json;

    use super::*;

    const MINUTE: i64 = 60_000;

    /// Three voters as oslo sees them, of which some have been silent for so many minutes.
    fn status(silent: &[(&str, i64)]) -> FederationStatus {
        let (names, now) = (["oslo", "paris", "lund"], 1000 * MINUTE);
        let site = |name: &str| match silent.iter().find(|(site, _)| *site == name) {
            Some((_, minutes)) => json!({"name": name, "node": name, "state": "Lost",
                "silentSince": Timestamp::from_millis(now - minutes * MINUTE)}),
            None => json!({"name": name, "node": name, "state": "Alive"}),
        };
        let group = |name| json!({"group": name, "leader": "oslo", "voters": names});
        serde_json::from_value(json!({
            "federation": {"name": "test", "id": "f-1", "shards": 1}, "servedBy": "oslo",
            "isolated": silent.len() > 1, "now": Timestamp::from_millis(now),
            "sites": names.map(site), "groups": [group("meta"), group("shard-0")],
        }))
        .unwrap()
    }

    /// The findings with a database at paris, and an application that has left it.
    fn found(status: &FederationStatus, others: Vec<Finding>) -> Vec<Finding> {
        let resident = |copies: &[(&str, bool)], has_data: bool| Resident {
            copies: (copies.iter().map(|(site, is)| ((*site).to_owned(), *is))).collect(),
            has_data,
            standby: has_data.then(|| "lund".to_owned()),
        };
        let keys = ["db", "web", "far"].map(|name| AppKey::new("shop", name));
        let residents = [
            resident(&[("paris", true)], true),
            resident(&[("paris", false), ("oslo", true)], false),
            resident(&[("oslo", true)], true),
        ];
        diagnose(status, others, &Vec::from_iter(keys.iter().zip(&residents)))
    }

    #[test]
    fn a_node_that_waits_for_the_level_says_that_first_and_nothing_about_its_site() {
        let mut waiting = status(&[("paris", 5)]);
        waiting.pause = Some("it waits".to_owned());
        let all = found(&waiting, vec![Finding::new("no healthy backend", "")]);
        assert_eq!((all.len(), &*all[0].problem), (2, "it waits"));
    }

    fn only(findings: Vec<Finding>) -> Finding {
        findings.into_iter().exactly_one().unwrap()
    }

    #[test]
    fn a_lost_site_is_one_finding_with_its_applications() {
        let symptoms = vec![
            Finding::new("oslo is not connected to paris", "").at("paris"),
            Finding::new("its standby is old", "")
                .at("oslo")
                .at("paris")
                .of("shop/far"),
        ];
        let lost = only(found(&status(&[("paris", 59)]), symptoms));
        assert_eq!(
            (&*lost.problem, lost.severity),
            ("paris is lost", Severity::Critical)
        );
        assert_eq!(lost.since, Some(Timestamp::from_millis(941 * MINUTE)));
        assert_eq!(lost.applications, ["shop/db", "shop/web", "shop/far"]);
        assert_eq!(lost.impact.last().unwrap(), "its standby is old");
        assert!(!lost.help.contains("delete"), "{}", lost.help);
        let start = AppKey::new("shop", "db").command(Action::UseStandby);
        assert!(lost.help.ends_with(&format!("writes: {start}")));
        assert_eq!(
            only(found(&status(&[("lund", 1)]), Vec::new())).severity,
            Severity::Major
        );
    }

    #[test]
    fn a_removal_is_proposed_after_an_hour_and_only_to_the_majority() {
        let help = only(found(&status(&[("paris", 60)]), Vec::new())).help;
        assert!(help.starts_with("start its node") && help.contains("delete site paris --force"));
        assert!(
            help.contains("leaves behind the data of shop/db, and"),
            "{help}"
        );
        let mut alone = status(&[("paris", 600), ("lund", 600)]);
        alone.groups[0].leader = None;
        let cut = only(found(&alone, Vec::new()));
        assert_eq!(
            cut.problem,
            "oslo has lost contact with most other sites (lund, paris): applications cannot be changed now"
        );
        assert!(!cut.help.contains("delete"), "{}", cut.help);
    }

    #[test]
    fn an_election_is_critical_only_when_it_lasts() {
        let mut status = status(&[]);
        status.groups[1].leader = None;
        for (seconds, severity) in [
            (Some(9), Severity::Minor),
            (Some(10), Severity::Critical),
            (None, Severity::Critical),
        ] {
            status.groups[1].leaderless_seconds = seconds;
            assert_eq!(only(found(&status, Vec::new())).severity, severity);
        }
    }

    #[test]
    fn overload_is_the_cause_of_missing_leaders() {
        let mut status = status(&[]);
        status.load_per_core = Some(40.0);
        assert_eq!(found(&status, Vec::new()), []);
        status.groups[1].leader = None;
        let cause = only(found(&status, Vec::new()));
        assert!(
            cause
                .problem
                .starts_with("the machine of oslo is overloaded")
        );
        assert!(cause.help.starts_with("find what uses its processors"));
        status.load_per_core = Some(3.0);
        assert!(
            only(found(&status, Vec::new()))
                .problem
                .starts_with("there is no leader for 1 of")
        );
    }

    #[test]
    fn the_worst_comes_first_and_a_node_without_the_catalog_is_not_well() {
        let mut status = status(&[]);
        status.catalog_age_seconds = None;
        let others = vec![
            Finding::new("a clock", "").rated(Severity::Minor),
            Finding::new("a loss", "").rated(Severity::Critical),
        ];
        let problems = found(&status, others).into_iter().map(|one| one.problem);
        let copying = "oslo does not have the whole catalog yet";
        assert_eq!(Vec::from_iter(problems), ["a loss", copying, "a clock"]);
    }
}
