//! What is wrong with the gateways of this site, for `krakectl doctor`.

use std::time::Duration;

use krake_model::Timestamp;
use krake_node_catalog::clock;
use krake_traffic::gateway_name;
use krake_traffic::routes::Poll;

use super::Gateways;

/// After the restart of a gateway, its links may take so long to return.
const LINK_TIME: Duration = Duration::from_secs(15);

/// The words for the certificates that a finding does not name.
fn likewise(count: usize) -> String {
    match count {
        0 | 1 => String::new(),
        _ => format!(" (and {} more)", count - 1),
    }
}

/// What is wrong with the certificates of a gateway, each with what to do. A user's own host that
/// gets no certificate is left out, because the application's condition tells that user.
fn https_findings(poll: &Poll, now: Timestamp) -> Vec<(String, &'static str)> {
    let (mut findings, announced) = (Vec::new(), &poll.announcement.certificates);
    for problem in &poll.https_problems {
        findings.push((
            format!("has a problem with HTTPS: {problem}"),
            "check `gateway.certificates` and `gateway.acme`, and read the gateway's log",
        ));
    }
    let validities = poll.validities.iter();
    let overdue = Vec::from_iter(validities.filter(|(_, one)| one.is_overdue(now)));
    if let Some((name, first)) = overdue.iter().min_by_key(|(_, one)| one.until) {
        let why = announced.get(*name).and_then(|one| one.problem.as_ref());
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        let ends = if first.until < now { "ended" } else { "ends" };
        let (end, more) = (first.until.to_seconds_string(), likewise(overdue.len()));
        findings.push((
            format!("has not renewed the certificate for {name}, which {ends} at {end}{more}{why}"),
            "if it comes from `gateway.certificates`, renew the file. Otherwise read in the gateway's log why the order fails",
        ));
    }
    let wildcards = announced
        .iter()
        .filter(|(name, one)| name.starts_with("*.") && !one.valid);
    let failed =
        Vec::from_iter(wildcards.filter_map(|(name, one)| Some((name, one.problem.as_ref()?))));
    if let Some((name, why)) = failed.first() {
        findings.push((
            format!("gets no certificate for {name}{}: {why}", likewise(failed.len())),
            "read the gateway's log. The ACME server must reach the gateways' DNS through the delegation of the zone",
        ));
    }
    findings
}

impl Gateways {
    /// The problems of this site's gateways, each with what to do.
    pub fn gateway_findings(&self) -> Vec<(String, String)> {
        let federation = &self.context.federation;
        let (gateways, unheard) = (federation.gateways(), federation.network.unheard());
        let (mut findings, relayed) = (Vec::new(), federation.network.relayed());
        for backend in &self.context.backends {
            let name = gateway_name(&federation.site, &backend.name);
            let mut find = |problem: String, help: &str| {
                findings.push((format!("the gateway of {name} {problem}"), help.to_owned()))
            };
            let Some((_, own)) = gateways.get(&name) else {
                continue;
            };
            let Some(poll) = backend.gateway.running() else {
                find(
                    "does not ask its node for routes".to_owned(),
                    "start `krake-node gateway` there, and read its log. If the backend should have no gateway, run `krake-node gateway --remove`",
                );
                continue;
            };
            let unlinked = gateways.iter().filter(|(other, (at, gateway))| {
                let can_link = !(relayed.contains(&at.node)
                    || own.announcement.links.is_empty() && gateway.announcement.links.is_empty());
                let works = !gateway.is_silent && !unheard.contains_key(&at.node);
                let linked_at = backend.gateway.linked_at.lock().get(*other).copied();
                **other != name
                    && can_link
                    && works
                    && linked_at.is_none_or(|at| at.elapsed() > LINK_TIME)
            });
            let unlinked =
                unlinked.map(
                    |(other, (_, gateway))| match &gateway.announcement.links[..] {
                        [] => format!("{other} (dials out)"),
                        links => format!("{other} ({})", links.join(", ")),
                    },
                );
            if let unlinked @ [_, ..] = &Vec::from_iter(unlinked)[..] {
                find(
                    format!("has no link with {}", unlinked.join(", ")),
                    "both gateways must run, and one must reach the other's `gateway.advertise` over TCP. Until then, traffic between them goes through a third gateway if there is one",
                );
            } else if poll.linked.is_empty()
                && gateways.len() > 1
                && gateways
                    .values()
                    .all(|(_, one)| one.announcement.links.is_empty())
            {
                find(
                    "has no link, because all gateways only dial out".to_owned(),
                    "give at least one gateway an address in `gateway.listen`",
                );
            }
            if let Some(address) = poll.stranger {
                find(
                    format!(
                        "has refused a connection to a Service from {address}, which is not a pod of an application"
                    ),
                    "a pod that was left over or has just been removed can cause this once; the finding then ends after 10 minutes. If it lasts, the network hides the addresses of pods (masquerading). Flannel and Calico do so by default, also between the machines of the cluster. Use the gateway of the Helm chart, which runs in a pod. Or exempt the address of `gateway.pods` from masquerading. Or set `gateway.trust_all_pods = true`, which lets every pod of the backend reach the Services of every namespace",
                );
            }
            for (problem, help) in https_findings(&poll, clock::now()) {
                find(problem, help);
            }
            if let Some(problem) = &poll.problem {
                find(
                    format!("lacks a port: {problem}"),
                    "free the port, or give the gateway other ports or more of them",
                );
            }
            if let Some(problem) = backend.gateway.problem() {
                find(
                    format!("is not reached by the Services of other sites: {problem}"),
                    "its node needs the permissions for services and endpointslices that examples/cluster-role.yaml has, and `gateway.pods` an address that pods reach",
                );
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The problems at the tenth minute of 1970.
    fn problems(poll: Value) -> Vec<String> {
        let poll: Poll = serde_json::from_value(poll).unwrap();
        let findings = https_findings(&poll, Timestamp::from_millis(600_000));
        findings.into_iter().map(|(problem, _)| problem).collect()
    }

    fn until(minute: u32) -> Value {
        json!({"from": "1970-01-01T00:00:00Z", "until": format!("1970-01-01T00:{minute}:00Z")})
    }

    #[test]
    fn orders_under_way_and_the_hosts_of_users_are_no_findings() {
        let certificates = json!({"*.a.zone": {}, "www.example.org": {"problem": "no DNS"},
            "*.b.zone": {"valid": true, "problem": "busy"}});
        let poll = json!({"announcement": {"certificates": certificates},
            "validities": {"*.b.zone": until(20)}});
        assert_eq!(problems(poll), Vec::<String>::new());
    }

    #[test]
    fn late_renewals_and_missing_wildcards_are_one_finding_each() {
        let certificates = json!({"*.b.zone": {"valid": true, "problem": "busy"},
            "*.c.zone": {"problem": "refused"}, "*.d.zone": {"problem": "refused"}});
        let poll = json!({"announcement": {"certificates": certificates},
            "validities": {"*.a.zone": until(12), "*.b.zone": until(11)},
            "httpsProblems": ["a.pem has no key"]});
        assert_eq!(
            problems(poll),
            [
                "has a problem with HTTPS: a.pem has no key",
                "has not renewed the certificate for *.b.zone, which ends at 1970-01-01T00:11:00Z (and 1 more): busy",
                "gets no certificate for *.c.zone (and 1 more): refused",
            ]
        );
    }
}
