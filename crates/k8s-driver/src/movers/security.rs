//! The users and capabilities of movers and sidecars.

use krake_model::Viewed as _;
use krake_mover::control::User;
use krake_workload::list;
use krake_workload::pods::spec_in;
use serde_json::{Value, json};

use super::volumes::writers;
use crate::PodSecurity;
use crate::ledger::POD_SECURITY_LABEL;

/// OpenShift's annotation of a namespace with the users of its pods, as `FIRST/COUNT`.
const UID_RANGE: &str = "openshift.io/sa.scc.uid-range";

/// OpenShift's annotation of a pod with the constraints that have admitted it.
const CONSTRAINTS: &str = "openshift.io/scc";

/// What a namespace lets pods be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confinement {
    /// Root, with the default capabilities.
    Baseline,
    /// Any other user, without capabilities.
    Restricted,
    /// The same, and a pod that names no user or group gets this one.
    Range(u64),
}

/// A field in the security context of the container that writes the volumes of an object's pods.
fn setting<'a>(object: &'a Value, key: &str) -> Option<&'a Value> {
    let (_, spec) = spec_in(object)?;
    let writers = writers(spec, list(&object["spec"], "volumeClaimTemplates"));
    let container = writers.first().copied().unwrap_or(&spec["containers"][0]);
    let both = [container, spec].map(|one| &one["securityContext"][key]);
    both.into_iter().find(|value| !value.is_null())
}

/// The user of a manifest's pods, unless that is root or only their image knows it.
pub(crate) fn user_of(manifest: &Value) -> Option<User> {
    let number = |value: &Value| u32::try_from(value.as_u64()?).ok();
    let own = ["runAsGroup", "fsGroup"].map(|key| setting(manifest, key));
    let others = setting(manifest, "supplementalGroups").and_then(Value::as_array);
    let groups = own
        .into_iter()
        .flatten()
        .chain(others.into_iter().flatten());
    Some(User {
        id: number(setting(manifest, "runAsUser")?).filter(|id| *id != 0)?,
        groups: groups.filter_map(number).collect(),
    })
}

/// How a mover mounts its claims.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Access {
    /// Whether it asks the storage for a read-only volume. Some drivers then refuse a second mount,
    /// so that is only done if the kubelet could otherwise change the labels or groups of the files.
    pub(crate) is_read_only: bool,
    /// The SELinux options of the pods that use the claims.
    pub(crate) label: Option<Value>,
    /// Their `seLinuxChangePolicy`. Pods that differ in it cannot share a volume.
    pub(crate) policy: Option<Value>,
    /// Whether there is no such pod now. That is no reason to replace a sender that works.
    pub(crate) is_guessed: bool,
}

impl Confinement {
    /// The access of a sender. `users` are the pods that mount the claims and their controllers, and
    /// `next` is the manifest of the next pod, with its level.
    pub(crate) fn access(self, users: &[&Value], next: &Value) -> Access {
        if let Self::Range(first) = self {
            // The project has one level. A sender's constraints give it the first group.
            let differs = |one: &&Value| match setting(one, "fsGroup") {
                Some(group) => *group != first,
                None => one.view().has(CONSTRAINTS),
            };
            let is_guessed = users.iter().all(|one| one["apiVersion"] == "apps/v1");
            let is_read_only = is_guessed || users.iter().any(differs);
            return Access {
                is_read_only,
                label: None,
                policy: None,
                is_guessed,
            };
        }
        let label_of = |one: &Value| {
            setting(one, "seLinuxOptions")
                .filter(|it| it["level"].is_string())
                .cloned()
        };
        let first = users.first().copied().unwrap_or(next);
        let label = label_of(first);
        let is_read_only = users
            .iter()
            .any(|one| label.is_none() || label_of(one) != label);
        Access {
            is_read_only,
            label: label.filter(|_| !is_read_only),
            policy: setting(first, super::templates::CHANGE_POLICY)
                .filter(|_| !is_read_only)
                .cloned(),
            is_guessed: users.is_empty(),
        }
    }

    /// The operator may have given a namespace another level than the site's.
    pub(crate) fn of(namespace: &Value, site: PodSecurity) -> Self {
        let range = namespace.view().annotation(UID_RANGE);
        let first = range.and_then(|range| range.split(['/', '-']).next()?.parse().ok());
        let level = namespace.view().label(POD_SECURITY_LABEL);
        match (first, level, site) {
            (Some(first), ..) => Self::Range(first),
            (_, Some("restricted"), _) | (_, None, PodSecurity::Restricted) => Self::Restricted,
            _ => Self::Baseline,
        }
    }

    /// The security context of a container that works on the files or processes of a manifest's
    /// pods. It gets `capabilities` if it is root. `None` if only their image knows the user.
    pub(crate) fn context(self, manifest: &Value, capabilities: &[&str]) -> Option<Value> {
        let own = |key: &str| setting(manifest, key);
        let mut context = json!({"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "runAsNonRoot": self != Self::Baseline, "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"}});
        for key in ["runAsGroup", "seLinuxOptions"] {
            if let Some(value) = own(key) {
                context[key] = value.clone();
            }
        }
        let user = own("runAsUser")
            .and_then(Value::as_u64)
            .filter(|user| *user != 0);
        context["runAsUser"] = json!(match self {
            Self::Baseline => {
                context["capabilities"]["add"] = json!(capabilities);
                0
            }
            Self::Restricted => user?,
            Self::Range(first) => user.unwrap_or(first),
        });
        Some(context)
    }

    /// The security context of a mover's pod. `own` is that of the application's pods.
    pub(crate) fn groups(self, own: &Value, receives: bool) -> Value {
        // Otherwise a group that admission adds would change the modes of all files at each start.
        let mut context = json!({"fsGroupChangePolicy": "OnRootMismatch"});
        let group = match self {
            Self::Baseline => return context,
            Self::Restricted => own["fsGroup"].as_u64(),
            Self::Range(first) => own["fsGroup"].as_u64().or(Some(first)),
        };
        let others = list(own, "supplementalGroups")
            .iter()
            .filter_map(Value::as_u64);
        context["supplementalGroups"] = others.chain(group).collect();
        if let Some(group) = group.filter(|_| receives) {
            context["fsGroup"] = group.into();
        }
        context
    }
}
