//! The kinds that say who may do what and how much, and the pods that users look into.

use krake_access::identity::{IssuerSpec, UserSpec};
use krake_access::rbac::{self, Binding, Role};
use krake_access::token;
use krake_kube_api::{Column, Kind};
use krake_model::Viewed as _;
use krake_model::keys::{APP_LABEL, SITE_LABEL};
use krake_model::schema::structural_schema;
use serde_json::{Value, json};

use super::columns::age;
use super::kind;
use super::schemas::{free, object};

/// The plural of the kind User.
pub const USERS: &str = "users";
/// The plural of the kind Issuer.
pub const ISSUERS: &str = "issuers";
/// The plural of the kind Role.
pub const ROLES: &str = "roles";
/// The plural of the kind ClusterRole.
pub const CLUSTER_ROLES: &str = "clusterroles";
/// The plural of the kind RoleBinding.
pub const ROLE_BINDINGS: &str = "rolebindings";
/// The plural of the kind ClusterRoleBinding.
pub const CLUSTER_ROLE_BINDINGS: &str = "clusterrolebindings";
/// The plural of the kind ResourceQuota.
pub const QUOTAS: &str = "resourcequotas";
/// The plural of the kind LimitRange.
pub const LIMIT_RANGES: &str = "limitranges";

/// A kind that clients write, and that `kubectl` knows: it sends strategic merge patches for these.
fn of_kubernetes(group: &str, mut schema: Value, base: Kind) -> Kind {
    schema["x-kubernetes-patch-strategy"] = "merge".into();
    Kind {
        group: group.to_owned(),
        read_only: false,
        schema: Some(schema),
        ..base
    }
}

fn own(description: &str, spec: Value, columns: Vec<Column>, base: Kind) -> Kind {
    Kind {
        read_only: false,
        schema: Some(object(description, &json!({"spec": spec}))),
        columns,
        ..base
    }
}

fn items<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    let list = object.pointer(pointer).and_then(Value::as_array);
    list.into_iter().flatten()
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    let text = object.pointer(pointer).and_then(Value::as_str);
    text.unwrap_or_default()
}

fn joined(texts: impl Iterator<Item = String>) -> Value {
    texts.collect::<Vec<_>>().join(", ").into()
}

pub(super) fn all() -> Vec<Kind> {
    let role = |name, plural, namespaced| Kind {
        free_names: true,
        columns: vec![age()],
        ..of_kubernetes(
            rbac::GROUP,
            structural_schema::<Role>(),
            kind(name, plural, &[], namespaced),
        )
    };
    vec![
        user(),
        issuer(),
        role("Role", ROLES, true),
        role("ClusterRole", CLUSTER_ROLES, false),
        binding(kind("RoleBinding", ROLE_BINDINGS, &[], true)),
        binding(kind(
            "ClusterRoleBinding",
            CLUSTER_ROLE_BINDINGS,
            &[],
            false,
        )),
        quota(),
        limit_range(),
    ]
}

fn user() -> Kind {
    let tokens = |user: &Value| {
        joined(items(user, "/spec/tokens").map(|one| {
            let (id, end) = (token::id(text(one, "/hash")), text(one, "/expiresAt"));
            format!("{id} until {}", end.get(..16).unwrap_or(end))
        }))
    };
    let columns = vec![
        Column::new("Groups", ".spec.groups[*]", "The groups of the user."),
        Column::computed("Tokens", "The id and the end of each token.", tokens),
        Column::new(
            "Disabled",
            ".spec.disabled",
            "Whether all requests are refused.",
        ),
        age(),
    ];
    let base = Kind {
        free_names: true,
        ..kind("User", USERS, &[], false)
    };
    let about = "A person or a client that authenticates with tokens.";
    own(about, structural_schema::<UserSpec>(), columns, base)
}

fn issuer() -> Kind {
    let columns = vec![
        Column::new(
            "URL",
            ".spec.oidc.url",
            "The address of the OpenID provider.",
        ),
        Column::new(
            "Client",
            ".spec.oidc.clientId",
            "The audience of its tokens.",
        ),
        age(),
    ];
    let about = "An authority that says who users are.";
    let base = kind("Issuer", ISSUERS, &[], false);
    own(about, structural_schema::<IssuerSpec>(), columns, base)
}

fn binding(base: Kind) -> Kind {
    fn named(one: &Value) -> String {
        format!("{}/{}", text(one, "/kind"), text(one, "/name"))
    }
    let mut schema = structural_schema::<Binding>();
    // Only a ServiceAccount has one.
    schema["properties"]["subjects"]["items"]["properties"]["namespace"] =
        json!({"type": "string"});
    Kind {
        free_names: true,
        columns: vec![
            Column::computed("Role", "The role that is given.", |binding| {
                named(&binding["roleRef"]).into()
            }),
            Column::computed(
                "Subjects",
                "The users and groups that have it.",
                |binding| joined(items(binding, "/subjects").map(named)),
            ),
            age(),
        ],
        ..of_kubernetes(rbac::GROUP, schema, base)
    }
}

fn quota() -> Kind {
    let hard = json!({"type": "object", "additionalProperties": {"x-kubernetes-int-or-string": true},
        "description": "The most that all applications of the namespace may request, at all sites together."});
    // Admission refuses them. As unknown fields they would be dropped, and the quota would limit
    // more than its author has meant.
    let unscoped = "Must be empty: the federation has no scopes.";
    let spec = json!({"hard": hard, "scopeSelector": free(unscoped),
        "scopes": {"type": "array", "items": {"type": "string"}, "description": unscoped}});
    let schema = object(
        "Limits of a namespace over the whole federation.",
        &json!({"spec": object("The limits.", &spec), "status": free("The limits, and what is used.")}),
    );
    let used = |quota: &Value| {
        let hard = quota["status"]["hard"].as_object().into_iter().flatten();
        joined(hard.map(|(key, most)| {
            let used = text(&quota["status"]["used"][key], "");
            format!("{key}: {used}/{}", text(most, ""))
        }))
    };
    Kind {
        columns: vec![
            Column::computed("Request", "What is used of each limit.", used),
            age(),
        ],
        unwritten: &["/status/used"],
        ..of_kubernetes("", schema, kind("ResourceQuota", QUOTAS, &["quota"], true))
    }
}

fn limit_range() -> Kind {
    let amounts = |about: &str| json!({"type": "object", "description": about, "additionalProperties": {"x-kubernetes-int-or-string": true}});
    let entry = json!({
        "type": {"type": "string", "description": "Container, Pod or PersistentVolumeClaim."},
        "default": amounts("The limits of a container that has none."),
        "defaultRequest": amounts("The requests of a container that has none."),
        "min": amounts("The lowest requests."),
        "max": amounts("The highest limits."),
        "maxLimitRequestRatio": amounts("The highest quotient of limit and request."),
    });
    let limits =
        json!({"type": "array", "items": object("The range for one type of object.", &entry)});
    let spec = object("The ranges.", &json!({"limits": limits}));
    let schema = object(
        "Defaults and bounds for the pods and claims of a namespace.",
        &json!({"spec": spec}),
    );
    Kind {
        columns: vec![age()],
        ..of_kubernetes(
            "",
            schema,
            kind("LimitRange", LIMIT_RANGES, &["limits"], true),
        )
    }
}

/// The state of a pod in one word: why a container does not run, or else the phase.
fn pod_status(pod: &Value) -> Value {
    let phase = text(pod, "/status/phase");
    let reason = |container: &Value| {
        let reasons = ["/state/waiting/reason", "/state/terminated/reason"];
        let mut reasons = reasons.into_iter().map(|pointer| text(container, pointer));
        reasons.find(|reason| !reason.is_empty()).map(str::to_owned)
    };
    let init = items(pod, "/status/initContainerStatuses").filter_map(reason);
    let mut init = init.filter(|reason| !["Completed", "PodInitializing"].contains(&&**reason));
    if phase == "Unknown" {
        phase.into()
    } else if pod.view().is_deleted() {
        "Terminating".into()
    } else if let Some(reason) = init.next() {
        format!("Init:{reason}").into()
    } else {
        let reason = items(pod, "/status/containerStatuses").find_map(reason);
        reason.as_deref().unwrap_or(phase).into()
    }
}

/// The kind Pod. Its objects come from the sites, not from the catalog.
pub fn pod() -> Kind {
    Kind {
        group: String::new(),
        columns: vec![
            Column::computed("Ready", "Ready containers and all containers.", |pod| {
                let ready =
                    items(pod, "/status/containerStatuses").filter(|one| one["ready"] == true);
                format!(
                    "{}/{}",
                    ready.count(),
                    items(pod, "/spec/containers").count()
                )
                .into()
            }),
            Column::computed("Status", "The state of the pod.", pod_status),
            Column::computed(
                "Restarts",
                "How often its containers were restarted.",
                |pod| {
                    let counts = items(pod, "/status/containerStatuses");
                    let counts = counts.filter_map(|one| one["restartCount"].as_u64());
                    counts.sum::<u64>().to_string().into()
                },
            ),
            Column::computed("Site", "The site that runs the pod.", |pod| {
                pod["metadata"]["labels"][SITE_LABEL].clone()
            }),
            age(),
            Column::computed("App", "The application of the pod.", |pod| {
                pod["metadata"]["labels"][APP_LABEL].clone()
            })
            .wide(),
            Column::new("IP", ".status.podIP", "The pod's address at its site.").wide(),
            Column::new("Node", ".spec.nodeName", "The machine that runs the pod.").wide(),
        ],
        ..kind("Pod", "pods", &["po"], true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_shows_why_it_does_not_run() {
        let waiting = |reason: &str| json!([{"state": {"waiting": {"reason": reason}}}]);
        let shown = |init: &str, own: &str| {
            pod_status(&json!({"status": {"phase": "Pending",
                "initContainerStatuses": waiting(init), "containerStatuses": waiting(own)}}))
        };
        assert_eq!(shown("", "ImagePullBackOff"), "ImagePullBackOff");
        assert_eq!(
            shown("CrashLoopBackOff", "PodInitializing"),
            "Init:CrashLoopBackOff"
        );
        assert_eq!(shown("", ""), "Pending");
    }
}
