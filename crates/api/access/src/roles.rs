//! The ClusterRoles that every federation has. They come with the program and cannot be changed.

use std::collections::BTreeSet;

use krake_model::kinds::{Descriptor, Holder, KINDS, KRAKE, RBAC};

use crate::identity::{AUTHENTICATED, operator_of};
use crate::rbac::{ALL, Binding, Policy, Reference, Rule, Wanted};

/// The role of every user, whatever its bindings are.
pub const BASIC: &str = "basic-user";
/// The role for looking after the federation. With `:SITE` behind it, it also controls that site.
pub const SITE_OPERATOR: &str = "site-operator";
/// The role that the operator of each site has beside that of its site, while operators are limited.
const SOCKET: &str = "krake:socket";
/// The role with all rights.
pub const FEDERATION_ADMIN: &str = "federation-admin";
/// The roles that are meant for one namespace.
pub const OF_NAMESPACES: [&str; 3] = ["view", "edit", "admin"];
/// The resource that stands for the applications at one site, in all namespaces.
pub const APPLICATIONS_OF_SITE: &str = "sites/applications";
/// The fields by which the operator of a site selects them.
pub const FIELDS_OF_SITE: [&str; 3] = [
    "status.copies.site",
    "status.standby.site",
    "status.transfer.from",
];

const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "update", "patch", "delete", "deletecollection"];

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn objects(verbs: &[&str], group: &str, resources: &[&str]) -> Rule {
    Rule {
        verbs: texts(verbs),
        api_groups: texts(&[group]),
        resources: texts(resources),
        ..Rule::default()
    }
}

fn paths(verb: &str, paths: &[&str]) -> Rule {
    Rule {
        verbs: texts(&[verb]),
        paths: texts(paths),
        ..Rule::default()
    }
}

/// The rights that the descriptors of the kinds give to a role.
fn of_kinds(holder: Holder) -> Vec<Rule> {
    let mut rules = Vec::new();
    for group in KINDS.iter().map(|kind| kind.group).collect::<BTreeSet<_>>() {
        let mut add = |verbs: &[&str], role_of: fn(&Descriptor) -> Holder| {
            let kinds = KINDS
                .iter()
                .filter(|kind| kind.group == group && role_of(kind) == holder);
            let plurals: Vec<&str> = kinds.map(|kind| kind.plural).collect();
            rules.extend((!plurals.is_empty()).then(|| objects(verbs, group, &plurals)));
        };
        add(READ, |kind| kind.reader);
        add(WRITE, |kind| kind.writer);
    }
    rules
}

/// The names of the roles that do not depend on a site.
pub fn names() -> impl Iterator<Item = &'static str> {
    OF_NAMESPACES
        .into_iter()
        .chain([BASIC, SITE_OPERATOR, FEDERATION_ADMIN])
}

/// The name of the role that controls a site.
pub fn of_site(site: &str) -> String {
    format!("{SITE_OPERATOR}:{site}")
}

/// The rules of the built-in role with this name.
pub fn built_in(name: &str) -> Option<Vec<Rule>> {
    let with = |role: &str, more: Vec<Rule>| Some([built_in(role)?, more].concat());
    match name {
        BASIC => Some(basic()),
        "view" => Some(
            [
                of_kinds(Holder::View),
                vec![
                    objects(&["get"], "", &["pods/log", "namespaces"]),
                    objects(READ, "", &["endpoints"]),
                    objects(READ, "discovery.k8s.io", &["endpointslices"]),
                    objects(&["get"], KRAKE, &["applications/status"]),
                    objects(
                        &["get"],
                        "",
                        &["services/status", "persistentvolumeclaims/status"],
                    ),
                    objects(&["get"], "apps", &["*/scale", "*/status"]),
                    objects(&["get"], "autoscaling", &["*/status"]),
                    objects(&["get"], "batch", &["*/status"]),
                    objects(&["get"], "networking.k8s.io", &["*/status"]),
                    objects(&["get"], "policy", &["*/status"]),
                ],
            ]
            .concat(),
        ),
        "edit" => with(
            "view",
            [
                of_kinds(Holder::Edit),
                vec![
                    objects(&["update", "patch"], "apps", &["*/scale"]),
                    objects(
                        &["get", "update", "patch"],
                        "",
                        &["pods/ephemeralcontainers"],
                    ),
                    objects(
                        &["create"],
                        "",
                        &["pods/exec", "pods/attach", "pods/portforward"],
                    ),
                ],
            ]
            .concat(),
        ),
        "admin" => with("edit", [of_kinds(Holder::Admin), at_sites()].concat()),
        SITE_OPERATOR => Some(vec![paths(
            "get",
            &[
                "/metrics",
                "/v1/checks",
                "/v1/consensus",
                "/v1/consensus/peers",
            ],
        )]),
        // Each of these paths is about the node that answers.
        SOCKET => Some(vec![
            paths("get", &["/v1/adoptions/*", "/v1/backup", "/v1/gateways"]),
            paths(ALL, &["/v1/gateways/*", "/v1/metrics", "/v1/testnet/*"]),
        ]),
        FEDERATION_ADMIN => Some(vec![objects(&[ALL], ALL, &[ALL]), paths(ALL, &[ALL])]),
        _ => {
            let site = name.strip_prefix(SITE_OPERATOR)?.strip_prefix(':')?;
            let own = |rule| Rule {
                resource_names: texts(&[site]),
                ..rule
            };
            let rules = vec![
                own(objects(&["update", "patch", "delete"], KRAKE, &["sites"])),
                own(objects(&["list", "watch"], KRAKE, &[APPLICATIONS_OF_SITE])),
            ];
            with(SITE_OPERATOR, rules)
        }
    }
}

/// The rules that custom kinds, as `PLURAL.GROUP`, add to the built-in role with this name.
pub(crate) fn for_custom_kinds(name: &str, kinds: &[String]) -> Vec<Rule> {
    let mut rules = Vec::new();
    let kinds = kinds.iter().filter(|_| OF_NAMESPACES.contains(&name));
    for (plural, group) in kinds.filter_map(|kind| kind.split_once('.')) {
        rules.push(objects(READ, group, &[plural, &format!("{plural}/status")]));
        rules.extend((name != "view").then(|| objects(WRITE, group, &[plural])));
    }
    rules
}

/// Rights that have an effect only at the sites. The Roles of charts often have them, and users can
/// pass on only rights that they have.
fn at_sites() -> Vec<Rule> {
    let (all, telling) = ([READ, WRITE].concat(), ["create", "update", "patch"]);
    vec![
        objects(READ, "", &["replicationcontrollers"]),
        objects(READ, "", &["pods/log", "pods/status"]),
        objects(&telling, "", &["events"]),
        objects(&[READ, &telling].concat(), "events.k8s.io", &["events"]),
        objects(&all, "coordination.k8s.io", &["leases"]),
    ]
}

/// Sites and metrics explain where applications run, so every user may read them.
fn basic() -> Vec<Rule> {
    let reviews = ["selfsubjectaccessreviews", "selfsubjectrulesreviews"];
    let discovery = [
        "/api",
        "/api/*",
        "/apis",
        "/apis/*",
        "/openapi/*",
        "/version",
    ];
    let others = vec![
        objects(&["create"], "authorization.k8s.io", &reviews),
        objects(
            &["create"],
            "authentication.k8s.io",
            &["selfsubjectreviews"],
        ),
        paths("get", &discovery),
        paths("get", &["/v1/status", "/v1/whoami"]),
        // The stream has only what its user may list, and a ticket has the rights of its user.
        paths("get", &["/v1/dashboard/events"]),
        paths("post", &["/v1/manifests", "/v1/session/tickets"]),
        // These have only the applications that the user may list.
        paths("get", &["/v1/report", "/v1/report/sites/*", "/v1/sites/*"]),
        paths("get", &["/v1/checks/secrets"]),
        // Each application of a plan or a simulation is checked by itself.
        paths("post", &["/v1/plan", "/v1/simulate"]),
    ];
    [of_kinds(Holder::Basic), others].concat()
}

/// The binding that gives [`BASIC`] to every user.
pub(crate) fn basic_binding() -> Binding {
    binding("Group", AUTHENTICATED, BASIC)
}

/// The rights of the users of a sealed namespace. Each is in the group with the name of its role.
pub fn of_sealed(namespace: &str) -> Policy {
    let bound = OF_NAMESPACES.map(|role| (namespace.to_owned(), binding("Group", role, role)));
    Policy::new([], bound)
}

/// Whether a principal of the federation can have a right in a sealed namespace. It may read what
/// every member can, and stop applications.
pub fn passes_seal(
    Wanted {
        verb,
        group,
        resource,
        ..
    }: &Wanted,
) -> bool {
    match (group.as_str(), resource.as_str()) {
        ("", "namespaces" | "resourcequotas" | "limitranges") | (RBAC, _) => true,
        ("", "secrets" | "pods/log") => false,
        (KRAKE, "applications") if verb.starts_with("delete") => true,
        _ => READ.contains(&verb.as_str()),
    }
}

/// The bindings of a site's socket, while operators are limited.
pub fn bindings_of_socket(site: &str) -> [Binding; 2] {
    [SOCKET, &of_site(site)].map(|role| binding("User", &operator_of(site), role))
}

/// Whether the socket of each node has this right, also while operators are limited.
pub fn is_of_every_socket(wanted: &Wanted) -> bool {
    let rules = [SOCKET, BASIC].into_iter().filter_map(built_in);
    rules.flatten().any(|rule| rule.allows(wanted))
}

fn binding(kind: &str, subject: &str, role: &str) -> Binding {
    let reference = |kind: &str, name: &str| Reference {
        kind: kind.to_owned(),
        name: name.to_owned(),
        api_group: None,
    };
    Binding {
        subjects: vec![reference(kind, subject)],
        role_ref: reference("ClusterRole", role),
    }
}
