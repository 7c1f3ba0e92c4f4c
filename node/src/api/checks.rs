//! `/v1/checks`: problems that only a look from this node shows, for `krakectl doctor`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use krake_answers::doctor::{Finding, Reported, Severity, of_lacking_metrics};
use krake_answers::transfers::size;
use krake_metric_sources::values::SourceState;
use krake_model::decision::Target;
use krake_model::keys::SITE_LABEL;
use krake_model::report::Reading;
use krake_model::resources::parse_quantity;
use krake_model::volume::VolumeSpec;
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, Assigned};
use krake_node_federation::federation::Federation;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use serde_json::json;

use super::ApiState;
use super::json::Answer;

/// How far a clock may be off. Reports take some seconds, and invitations allow two minutes.
const CLOCK_OFF_MAX: Duration = Duration::from_secs(60);
/// The age at which the report of a node that answers is overdue, unless the federation is large.
const REPORT_AGE_MAX: Duration = Duration::from_secs(60);
/// How long a site may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// The most applications that are named.
const APPLICATIONS_MAX: usize = 20;
/// The most sites whose kept volumes are named.
const SITES_MAX: usize = 5;

/// How far the clock of a site is ahead of this node's, in milliseconds.
type Offset = (String, i64);

pub(super) async fn show(State(shared): State<ApiState>) -> Answer {
    let federation = &shared.parts.federation;
    let members = federation.catalog.members();
    let unheard = federation.network.unheard();
    let seen = federation.network.view().borrow().clone();
    let (here, wall) = (Instant::now(), now());
    let offsets = members.iter().filter_map(|member| {
        let seen = seen.get(&member.node)?;
        let arrived = wall.plus_millis(-(seen.age(here).as_millis() as i64));
        let is_other = *member.site.name != *federation.site;
        let is_heard = is_other && !unheard.contains_key(&member.node);
        let offset = seen.report.observed_at.as_millis() - arrived.as_millis();
        is_heard.then(|| (member.site.name.clone(), offset))
    });
    let mut findings = of_clocks(&federation.site, offsets.collect());
    let heard = members
        .iter()
        .filter(|one| !unheard.contains_key(&one.node));
    let ages = heard.filter_map(|one| Some((&*one.site.name, seen.get(&one.node)?.age(here))));
    findings.extend(ages.filter_map(|(site, age)| of_report(site, age, members.len())));
    findings.extend(of_sources(
        &federation.site,
        shared.parts.reporter.values().sources(),
    ));
    for member in members
        .iter()
        .filter(|member| member.node != federation.own)
    {
        let seen = seen.get(&member.node);
        let readings = seen.map(|seen| &seen.report.readings);
        let failing = failing(readings.into_iter().flatten());
        findings.extend(of_sources(&member.site.name, &failing));
    }
    findings.extend(of_assignments(federation));
    findings.extend(of_volumes(federation));
    let (network, backends, issuers, gateways, doubts, (open, of_policies)) = tokio::join!(
        super::reachability::check(federation),
        of_backends(&shared),
        shared.parts.access.broken_issuers(),
        super::gateways::findings(&shared.parts),
        super::public::check(federation),
        super::tenancy::check(&shared.parts)
    );
    findings.extend(network.findings);
    let told = krake_node_catalog::shares::findings(&federation.catalog)
        .into_iter()
        .chain(gateways)
        .chain(open)
        .chain(krake_node_catalog::operators::finding(
            &federation.catalog,
            &federation.site,
            &shared.parts.admin_token_file,
        ))
        .chain(super::transfers::findings(federation));
    findings.extend(told.map(|(problem, help)| Finding::new(problem, help)));
    findings.extend(backends);
    findings.extend(issuers.into_iter().map(|(issuer, why)| Finding::new(
        format!("{} cannot read the keys of the issuer {issuer}: {why}", federation.site),
        "check the Issuer's url and certificateAuthority; logins work only with the keys that a node has read before",
    )));
    if shared.has_old_certificate.load(Ordering::Relaxed) {
        findings.push(old_certificate(&federation.site));
    }
    let reported = members.iter().filter_map(|member| {
        Some(Reported::of(
            &member.site.name,
            &seen.get(&member.node)?.report,
        ))
    });
    // Warnings are apart from findings, because a site without these metrics still works.
    let mut warnings = of_lacking_metrics(reported, &federation.definitions());
    warnings.extend(network.warnings);
    for (is_certain, problem, help) in doubts {
        let all = if is_certain {
            &mut findings
        } else {
            &mut warnings
        };
        all.push(Finding::new(problem, help));
    }
    let mut notes = [network.notes, of_policies].concat();
    let kept = krake_node_catalog::volumes::all(&federation.catalog);
    notes.extend(on_kept(&federation.site, kept.iter().map(|one| &one.spec)));
    Ok(Json(
        json!({"servedBy": &*federation.site, "findings": findings, "warnings": warnings, "notes": notes}),
    ))
}

/// The findings that sites have about their backends and their files.
async fn of_backends(shared: &ApiState) -> Vec<Finding> {
    let found = of_sites(shared, |_| true).await.into_iter();
    found
        .map(|(problem, help)| Finding::new(problem, help))
        .collect()
}

/// The problem and the help of each of these findings, from the sites that are meant.
pub(super) async fn of_sites(
    shared: &ApiState,
    is_meant: impl Fn(&str) -> bool,
) -> Vec<(String, String)> {
    let federation = &shared.parts.federation;
    let (unheard, mut members) = (federation.network.unheard(), federation.catalog.members());
    members.retain(|member| is_meant(&member.site.name) && !unheard.contains_key(&member.node));
    let asked = members.iter().map(async |member| {
        let reply = if member.node == federation.own {
            let own = tokio::time::timeout(ANSWER_TIME, shared.parts.agent.backend_findings());
            own.await.ok().map(Reply::Findings)
        } else {
            ask_within(
                &federation.network,
                member.node,
                &Request::CheckBackends,
                ANSWER_TIME,
            )
            .await
            .ok()
        };
        match reply {
            Some(Reply::Findings(found)) => found,
            _ => Vec::new(),
        }
    });
    join_all(asked).await.concat()
}

/// The findings about backends that cannot set kept volumes aside.
fn of_volumes(federation: &Federation) -> impl Iterator<Item = Finding> + use<> {
    let kept = krake_node_catalog::volumes::all(&federation.catalog)
        .into_iter()
        .map(|one| one.spec);
    let stuck = kept.filter(|kept| {
        kept.volume.bound
            && !krake_node_catalog::volumes::is_unowned(kept)
            && !kept.volume.can_set_aside
    });
    let targets: std::collections::BTreeSet<Target> = stuck.map(|kept| kept.target).collect();
    targets.into_iter().map(|target| Finding::new(
        format!("{target} cannot set its kept volumes aside, so their applications cannot return there with empty ones"),
        "give its node permission to patch persistentvolumes, as in examples/cluster-role.yaml, and use storage that gives each volume a directory of its own",
    ))
}

/// Says which sites keep volumes without an end, `own` first. These use disk until they are deleted.
fn on_kept<'a>(own: &str, all: impl Iterator<Item = &'a VolumeSpec>) -> Option<String> {
    let mut sites = BTreeMap::<_, (usize, u64)>::new();
    for spec in all.filter(|one| !krake_node_catalog::volumes::is_unowned(one)) {
        let (site, volume) = (&*spec.target.site, &spec.volume);
        if volume.bound && volume.keeping.until.is_none() {
            let (count, bytes) = sites.entry((site != own, site)).or_default();
            *count += 1;
            *bytes = bytes.saturating_add(parse_quantity(&volume.size).unwrap_or(0));
        }
    }
    let (_, first) = *sites.keys().next()?;
    let named = sites.iter().take(SITES_MAX);
    let mut named = Vec::from_iter(
        named.map(|((_, site), (count, bytes))| format!("{count} at {site} ({})", size(*bytes))),
    );
    named.extend((sites.len() > SITES_MAX).then(|| "more at other sites".to_owned()));
    Some(format!(
        "kept volumes that do not expire: {}. `krakectl get volumes -A -l {SITE_LABEL}={first}` lists them, and `krakectl delete volume NAME -n NAMESPACE` deletes one with its data, which may exist nowhere else",
        named.join(", ")
    ))
}

/// The findings about the assignments in this node's replicas.
fn of_assignments(federation: &Federation) -> Vec<Finding> {
    let catalog = &federation.catalog;
    let groups = catalog.shard_groups().into_iter();
    let entries = groups.flat_map(|group| catalog.list(group, records::ASSIGN));
    let findings = entries.filter_map(|(key, entry)| {
        let app = key.trim_start_matches(records::ASSIGN);
        let error = records::read::<Assigned>(&key, &entry.value).err()?;
        Some(Finding::new(
            format!("{} cannot read the assignment of {app}: {error}", federation.site),
            "this node neither moves nor removes the application. If a newer krake-node wrote the record, upgrade this one",
        ).of(app))
    });
    findings.take(APPLICATIONS_MAX).collect()
}

/// The finding for a node that answers, but no longer reports on its site.
fn of_report(site: &str, age: Duration, members: usize) -> Option<Finding> {
    let is_overdue = age > REPORT_AGE_MAX.max(6 * krake_gossip::report_interval(members));
    let age = humantime::format_duration(Duration::from_secs(age.as_secs()));
    is_overdue.then(|| Finding::new(
        format!("the node of {site} answers, but has not reported for {age}: its capacity, metrics and applications may differ from what is shown"),
        "restart that node, and report the fault with its log; its applications keep running. If its `limits.report_interval` is that long, shorten it",
    ).at(site))
}

/// The findings about clocks: those that differ from the middle one of all. Of two clocks, neither
/// is known to be right, and the other site's is named.
fn of_clocks(own: &str, others: Vec<Offset>) -> Vec<Finding> {
    let mut clocks = others;
    clocks.insert(0, (own.to_owned(), 0));
    clocks.sort_by_key(|(_, offset)| *offset);
    let middle = match clocks[..] {
        [_, _] => 0,
        _ => clocks[clocks.len() / 2].1,
    };
    let finding = |site: &str, offset: i64| {
        let direction = if offset > 0 { "ahead" } else { "behind" };
        let by = Duration::from_secs(offset.unsigned_abs() / 1000);
        let by = humantime::format_duration(by);
        Finding::new(
            format!("the clock of {site} is {by} {direction}"),
            "let a time service such as chrony set it; times in statuses and the validity of invitations depend on it",
        ).at(site).rated(Severity::Minor)
    };
    let clocks = clocks.into_iter();
    let offsets = clocks.map(|(site, offset)| (site, offset - middle));
    let off =
        offsets.filter(|(_, offset)| offset.unsigned_abs() > CLOCK_OFF_MAX.as_millis() as u64);
    off.map(|(site, offset)| finding(&site, offset)).collect()
}

/// The sources that deliver no values, as another site reports them.
fn failing<'a>(
    readings: impl Iterator<Item = (&'a String, &'a Reading)>,
) -> BTreeMap<String, SourceState> {
    let mut sources = BTreeMap::<String, SourceState>::new();
    for (metric, reading) in readings.filter(|(_, reading)| !reading.problem.is_empty()) {
        let state = sources.entry(reading.source.clone()).or_default();
        let problem = reading.problem.clone();
        state.problems.insert(metric.clone(), problem);
    }
    sources
}

fn of_sources(site: &str, sources: &BTreeMap<String, SourceState>) -> Vec<Finding> {
    let sources = sources.iter();
    let finding = |(source, state): (&String, &SourceState)| {
        let (metrics, problem) = state.trouble()?;
        Some(Finding::new(
            format!("the source {source} of {site} delivers no {metrics}: {problem}"),
            format!(
                "its last values stay until they are too old, and a power limit stays in force; krake-node metrics test at {site} asks the source again, and systemctl reload krake-node applies a corrected configuration"
            ),
        ).at(site).rated(Severity::Minor))
    };
    sources.filter_map(finding).collect()
}

fn old_certificate(site: &str) -> Finding {
    Finding::new(
        format!("the API's certificate of {site} has no Authority Key Identifier, so some clients refuse it (Python 3.13)"),
        "remove tls.key, tls.crt and ca.crt from the node's data directory and restart it; then put the new ca.crt into the kubeconfigs for this node",
    ).rated(Severity::Minor)
}

#[cfg(test)]
mod tests {
    use krake_consensus::Expect;
    use krake_node_catalog::catalog::put;

    use super::*;

    #[test]
    fn a_report_is_overdue_after_a_minute_or_later_in_a_large_federation() {
        let found = |seconds, members| of_report("lund", Duration::from_secs(seconds), members);
        assert_eq!((found(59, 5), found(100, 1000)), (None, None));
        let problem = found(90, 5).unwrap().problem;
        assert!(problem.contains("lund answers, but has not reported for 1m 30s"));
    }

    fn told(offsets: &[(&str, i64)]) -> Vec<String> {
        let offsets = offsets
            .iter()
            .map(|(site, offset)| ((*site).to_owned(), *offset));
        let findings = of_clocks("lund", offsets.collect());
        findings
            .into_iter()
            .map(|finding| finding.problem)
            .collect()
    }

    /// The problems of a federation of one site that has this assignment.
    async fn problems_with(assignment: &str) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        krake_fixtures::found(directory.path()).await;
        let federation = krake_fixtures::open(directory.path(), 2).await;
        let (catalog, app) = (&federation.catalog, krake_model::AppKey::new("team", "db"));
        let record = put(
            records::assign_key(&app),
            assignment.to_owned().into(),
            Expect::Any,
        );
        let written = catalog.propose(catalog.group_of(&app), vec![record]);
        written.await.unwrap();
        let findings = of_assignments(&federation).into_iter();
        catalog.stop().await;
        findings.map(|finding| finding.problem).collect()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_unreadable_assignment_is_named() {
        let problems = problems_with("{}").await;
        assert!(
            problems[0].contains("cannot read the assignment of team/db"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_failing_source_is_named_with_its_reason() {
        let reading = |problem: &str| Reading {
            measured_at: None,
            source: "grid".to_owned(),
            problem: problem.to_owned(),
        };
        let readings = BTreeMap::from([
            ("carbon".to_owned(), reading("no answer")),
            ("erf".to_owned(), reading("")),
            ("price".to_owned(), reading("no answer")),
        ]);
        let findings = of_sources("lund", &failing(readings.iter()));
        let problems: Vec<&str> = findings.iter().map(|one| &*one.problem).collect();
        let expected = "the source grid of lund delivers no carbon, price: no answer";
        assert_eq!(problems, [expected]);
    }

    #[test]
    fn a_clock_that_is_off_is_named() {
        let off = 600_000;
        assert_eq!(
            told(&[("oslo", 900), ("bergen", -7000)]),
            Vec::<String>::new()
        );
        let oslo = "the clock of oslo is 10m ahead";
        assert_eq!(told(&[("oslo", off), ("bergen", 0), ("umea", 0)]), [oslo]);
        assert_eq!(told(&[("oslo", off)]), [oslo]);
        // Another site agrees with this one.
        assert_eq!(told(&[("oslo", off), ("bergen", 0)]), [oslo]);
        let behind = "the clock of oslo is 10m behind";
        assert_eq!(told(&[("oslo", -off)]), [behind]);
        assert_eq!(told(&[("oslo", -off), ("bergen", 0)]), [behind]);
        // All others agree, so it is this node's own clock.
        let own = "the clock of lund is 10m behind";
        assert_eq!(told(&[("oslo", off), ("bergen", off + 900)]), [own]);
    }
}
