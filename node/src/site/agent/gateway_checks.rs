//! What is wrong with the gateways of this site, for `krakectl doctor`.

use krake_traffic::gateway_name;

use super::Agent;

impl Agent {
    /// The problems of this site's gateways, each with what to do.
    pub fn gateway_findings(&self) -> Vec<(String, String)> {
        let federation = &self.inner.federation;
        let (gateways, unheard) = (federation.gateways(), federation.network.unheard());
        let mut findings = Vec::new();
        for backend in &self.inner.backends {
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
                let can_link =
                    !(own.announcement.links.is_empty() && gateway.announcement.links.is_empty());
                let works = !gateway.is_silent && !unheard.contains_key(&at.node);
                **other != name && can_link && works && !poll.linked.contains(*other)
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
                        "has refused a connection to a Service from {address}, which is no pod's address"
                    ),
                    "if the network hides the addresses of pods (masquerading), exempt the address of `gateway.pods` from that. Or set `gateway.trust_all_pods = true`, which lets every pod of the backend reach the Services of every namespace",
                );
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
                    "its node needs the rights to services and endpointslices that examples/cluster-role.yaml has, and `gateway.pods` an address that pods reach",
                );
            }
        }
        findings
    }
}
