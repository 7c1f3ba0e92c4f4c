//! Reviews: questions about the client and its rights. A client posts an object, and gets it back
//! with the answer in `status`. Nothing is stored.
//!
//! `kubectl auth`, k9s and others ask these questions before they show or change something. A
//! client may do what the API offers and its [`Rights`] allow.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::error::{ApiError, Cause};
use crate::kinds::Kind;
use crate::service::Service;

const AUTHORIZATION: &str = "authorization.k8s.io";
const AUTHENTICATION: &str = "authentication.k8s.io";
/// In a question, it stands for all verbs, groups or resources.
const ALL: &str = "*";

/// Who a client is, and what it may do. The server that accepts a request adds it to the request's
/// extensions, in an `Arc`.
pub trait Rights: Send + Sync {
    /// The client's name and groups.
    fn user(&self) -> (String, Vec<String>);

    /// Why the client may not do what the `spec` of an access review asks for. `None`: it may.
    fn refusal(&self, spec: &Value) -> Option<String>;

    /// The rules of the client's roles in a namespace. `None`: it may do everything.
    fn rules(&self, namespace: &str) -> Option<Vec<Value>>;
}

/// The client of a server without users.
pub(crate) struct Anonymous;

impl Rights for Anonymous {
    fn user(&self) -> (String, Vec<String>) {
        let groups = vec!["system:unauthenticated".to_owned()];
        ("system:anonymous".to_owned(), groups)
    }

    fn refusal(&self, _: &Value) -> Option<String> {
        None
    }

    fn rules(&self, _: &str) -> Option<Vec<Value>> {
        None
    }
}

/// The questions that a client may ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Review {
    /// Whether the client may do one thing.
    Access,
    /// What the client may do in a namespace.
    Rules,
    /// Who the client is.
    Identity,
}

impl Review {
    /// The question that objects of this kind ask. `None`: the kind is an ordinary one.
    pub(crate) fn of(kind: &Kind) -> Option<Self> {
        match (kind.group.as_str(), kind.plural.as_str()) {
            (AUTHORIZATION, "selfsubjectaccessreviews") => Some(Self::Access),
            (AUTHORIZATION, "selfsubjectrulesreviews") => Some(Self::Rules),
            (AUTHENTICATION, "selfsubjectreviews") => Some(Self::Identity),
            _ => None,
        }
    }
}

/// The kinds of all questions. An API that has them in its registry answers them.
pub fn kinds() -> Vec<Kind> {
    let text = || json!({"type": "string"});
    let kind = |group: &str, name: &str, description: &str, spec: Value| Kind {
        group: group.to_owned(),
        version: "v1".to_owned(),
        kind: name.to_owned(),
        plural: format!("{}s", name.to_lowercase()),
        singular: name.to_lowercase(),
        short_names: Vec::new(),
        categories: Vec::new(),
        namespaced: false,
        status: false,
        free_names: false,
        unwritten: &[],
        read_only: false,
        schema: Some(json!({
            "type": "object", "description": description, "x-kubernetes-patch-strategy": "merge",
            "properties": {
                "spec": {"type": "object", "description": "The question.", "properties": spec},
                "status": {"type": "object", "description": "The answer.", "x-kubernetes-preserve-unknown-fields": true},
            },
        })),
        columns: Vec::new(),
    };
    let free = || json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let attributes = json!({"type": "object", "properties": {
        "namespace": text(), "verb": text(), "group": text(), "version": text(), "resource": text(),
        "subresource": text(), "name": text(), "fieldSelector": free(), "labelSelector": free(),
    }});
    let path = json!({"type": "object", "properties": {"path": text(), "verb": text()}});
    vec![
        kind(
            AUTHORIZATION,
            "SelfSubjectAccessReview",
            "Asks whether the client may do something.",
            json!({"resourceAttributes": attributes, "nonResourceAttributes": path}),
        ),
        kind(
            AUTHORIZATION,
            "SelfSubjectRulesReview",
            "Asks what the client may do in a namespace.",
            json!({"namespace": text()}),
        ),
        kind(
            AUTHENTICATION,
            "SelfSubjectReview",
            "Asks who the client is.",
            json!({}),
        ),
    ]
}

/// The answer to a question, for the object's `status`.
pub(crate) fn answer(
    service: &Service,
    kind: &Kind,
    review: Review,
    question: &Value,
    rights: &dyn Rights,
) -> Result<Value, ApiError> {
    let spec = &question["spec"];
    let invalid = |cause: Cause| ApiError::invalid(&kind.group, &kind.kind, "", vec![cause]);
    match review {
        Review::Access => {
            let unoffered = match (&spec["resourceAttributes"], &spec["nonResourceAttributes"]) {
                (wanted @ Value::Object(_), Value::Null) => refusal(service, wanted),
                (Value::Null, Value::Object(_)) => None,
                _ => {
                    return Err(invalid(Cause::new(
                        "spec.resourceAttributes",
                        "exactly one of nonResourceAttributes or resourceAttributes must be specified",
                    )));
                }
            };
            Ok(match unoffered.or_else(|| rights.refusal(spec)) {
                Some(reason) => json!({"allowed": false, "reason": reason}),
                None => json!({"allowed": true}),
            })
        }
        Review::Rules => match spec["namespace"].as_str() {
            None | Some("") => Err(invalid(Cause::required("spec.namespace"))),
            Some(namespace) => Ok(rights
                .rules(namespace)
                .map_or_else(|| rules(service), listed)),
        },
        Review::Identity => {
            let (name, groups) = rights.user();
            Ok(json!({"userInfo": {"username": name, "groups": groups}}))
        }
    }
}

/// The rules of roles as `kubectl auth can-i --list` expects them.
fn listed(rules: Vec<Value>) -> Value {
    let rules = rules.into_iter();
    let (paths, objects): (Vec<Value>, Vec<Value>) =
        rules.partition(|rule| rule.get("nonResourceURLs").is_some());
    json!({"resourceRules": objects, "nonResourceRules": paths, "incomplete": false})
}

/// The verbs that the API has for a kind. `None`: the kind has no such subresource.
fn offered(kind: &Kind, subresource: &str) -> Option<Vec<&'static str>> {
    match subresource {
        "" if Review::of(kind).is_some() => Some(vec!["create"]),
        "" => Some(kind.verbs()),
        "log" if kind.plural == "pods" => Some(vec!["get"]),
        "exec" | "attach" | "portforward" if kind.plural == "pods" => Some(vec!["create", "get"]),
        "status" if kind.status && kind.read_only => Some(vec!["get"]),
        "status" if kind.status => Some(vec!["get", "patch", "update"]),
        _ => None,
    }
}

/// Why a client may not do what it asks for. `None`: it may.
fn refusal(service: &Service, wanted: &Value) -> Option<String> {
    let text = |field: &str| wanted[field].as_str().unwrap_or_default();
    let (group, resource) = (text("group"), text("resource"));
    let (verb, subresource) = (text("verb"), text("subresource"));
    if resource == ALL {
        return None;
    }
    let all = service.registry.all();
    let mut found = all
        .iter()
        .filter(|kind| kind.plural == resource && (group == ALL || kind.group == group));
    let Some(kind) = found.next() else {
        return Some(match group {
            "" | ALL => format!("the API does not serve {resource}"),
            _ => format!("the API does not serve {resource}.{group}"),
        });
    };
    if let Some(advice) = service.registry.advice(kind)
        && !matches!(verb, "get" | "list" | "watch")
    {
        return Some(advice.to_owned());
    }
    refused_verb(service, kind, verb, subresource)
}

fn refused_verb(service: &Service, kind: &Kind, verb: &str, subresource: &str) -> Option<String> {
    let plural = &kind.plural;
    let Some(offered) = offered(kind, subresource) else {
        return Some(format!("{plural} have no subresource {subresource} here"));
    };
    let never = |verb: &str| service.admission.never(kind, verb, subresource);
    match verb {
        _ if offered.contains(&verb) => never(verb),
        _ if kind.read_only => Some(kind.only_read()),
        ALL => offered.iter().find_map(|verb| never(verb)),
        _ => Some(format!("{plural} have no verb {verb} here")),
    }
}

/// What a client may do in any namespace, as `kubectl auth can-i --list` shows it.
fn rules(service: &Service) -> Value {
    let mut resources: BTreeMap<(String, Vec<&str>), Vec<String>> = BTreeMap::new();
    for kind in service.registry.all() {
        if service.registry.advice(&kind).is_some() {
            continue;
        }
        let mut verbs = offered(&kind, "").unwrap_or_default();
        verbs.retain(|verb| service.admission.never(&kind, verb, "").is_none());
        let same = resources.entry((kind.group.clone(), verbs)).or_default();
        same.push(kind.plural.clone());
    }
    let rules = resources.into_iter().map(|((group, verbs), resources)| {
        json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
    });
    json!({
        "resourceRules": rules.collect::<Vec<_>>(),
        "nonResourceRules": [{"verbs": [ALL], "nonResourceURLs": [ALL]}],
        "incomplete": false,
    })
}
