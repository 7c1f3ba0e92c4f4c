//! The users and capabilities of movers and sidecars.

use krake_workload::list;
use krake_workload::pods::spec_in;
use serde_json::{Value, json};

use super::volumes::writers;
use crate::PodSecurity;
use crate::ledger::POD_SECURITY_LABEL;

/// OpenShift's annotation of a namespace with the users of its pods, as `FIRST/COUNT`.
const UID_RANGE: &str = "openshift.io/sa.scc.uid-range";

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

impl Confinement {
    /// The operator may have given a namespace another level than the site's.
    pub(crate) fn of(namespace: &Value, site: PodSecurity) -> Self {
        let range = namespace["metadata"]["annotations"][UID_RANGE].as_str();
        let first = range.and_then(|range| range.split(['/', '-']).next()?.parse().ok());
        let level = namespace["metadata"]["labels"][POD_SECURITY_LABEL].as_str();
        match (first, level, site) {
            (Some(first), ..) => Self::Range(first),
            (_, Some("restricted"), _) | (_, None, PodSecurity::Restricted) => Self::Restricted,
            _ => Self::Baseline,
        }
    }

    /// The security context of a container that works on the files or processes of a manifest's
    /// pods. It gets `capabilities` if it is root. `None` if only their image knows the user.
    pub(crate) fn context(self, manifest: &Value, capabilities: &[&str]) -> Option<Value> {
        let spec = spec_in(manifest).map_or(&Value::Null, |(_, spec)| spec);
        let writers = writers(spec, list(&manifest["spec"], "volumeClaimTemplates"));
        let container = writers.first().copied().unwrap_or(&spec["containers"][0]);
        let own = |key: &str| {
            let both = [container, spec].map(|one| &one["securityContext"][key]);
            both.into_iter().find(|value| !value.is_null())
        };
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
