//! Whether the volumes of an application can be copied to another site, and how large they are.

use krake_model::Viewed as _;
use krake_model::resources::parse_quantity;
use serde_json::Value;

use super::{Claims, mounted_by, templates_of};
use crate::needs::kind_of;
use crate::pods::spec_in;
use crate::{list, machines, title};

/// The claim that a manifest is, or the templates of claims that it has.
fn claims_in(manifest: &Value) -> &[Value] {
    match kind_of(manifest).as_str() {
        "v1/PersistentVolumeClaim" => std::slice::from_ref(manifest),
        "apps/v1/StatefulSet" => list(&manifest["spec"], "volumeClaimTemplates"),
        _ => &[],
    }
}

/// Why a volume that this manifest creates cannot be copied.
pub fn obstacle_in(manifest: &Value) -> Option<String> {
    if machines::all(std::slice::from_ref(manifest)).any(|machine| machine.keeps_disk) {
        return Some(format!(
            "the disk of {} cannot be copied: Krake copies only the files in claims",
            title(manifest)
        ));
    }
    if let Some((claim, _)) = super::of_job_set(manifest).next() {
        return Some(format!(
            "the claim {} cannot be copied: only the operator of its JobSet can create it",
            claim.escape_debug()
        ));
    }
    let mut claims = claims_in(manifest).iter();
    let claim = claims.find(|claim| claim["spec"]["volumeMode"] == "Block")?;
    Some(format!(
        "the claim {} cannot be copied: it is a block volume, and Krake copies only file systems",
        name_of(claim)
    ))
}

fn name_of(claim: &Value) -> impl std::fmt::Display {
    let name = claim.view().name();
    name.escape_debug()
}

/// Why a volume of these manifests can only be copied after the application has stopped.
pub fn mounted_once(manifests: &[Value]) -> Option<String> {
    let mut claims = manifests.iter().flat_map(claims_in);
    let claim = claims
        .find(|one| list(&one["spec"], "accessModes").contains(&"ReadWriteOncePod".into()))?;
    Some(format!(
        "the claim {} is ReadWriteOncePod, so the application would be down for the whole copy; `spec.migration.copyAfterStop: true` accepts that",
        name_of(claim)
    ))
}

/// Why a volume that this manifest mounts cannot be copied. `claims` are those of all manifests.
pub fn only_named_in(manifest: &Value, claims: &Claims) -> Option<String> {
    let claim = mounted_by(spec_in(manifest)?.1).find(|name| claims.named.contains(*name))?;
    Some(format!(
        "the claim {} cannot be copied: no manifest of the application creates it",
        claim.escape_debug()
    ))
}

/// Why the volumes of an application cannot be copied. `found` are the claims at its site.
pub fn obstacle<'a>(
    manifests: &[Value],
    found: impl IntoIterator<Item = &'a String>,
) -> Option<String> {
    let claims = Claims::of(manifests);
    let written = |manifest| obstacle_in(manifest).or_else(|| only_named_in(manifest, &claims));
    manifests
        .iter()
        .find_map(written)
        .or_else(|| of_custom_kind(&claims, found))
}

/// The same, if an operator has created one of the claims that were `found`.
pub fn of_custom_kind<'a>(
    claims: &Claims,
    found: impl IntoIterator<Item = &'a String>,
) -> Option<String> {
    claims.custom.first()?;
    let claim = found.into_iter().find(|claim| !claims.creates(claim, ""))?;
    Some(format!(
        "the claim {claim} cannot be copied: it belongs to an object of a custom kind, whose operator would not take it over at another site"
    ))
}

/// The storage that a claim requests. A cluster refuses a claim in which that cannot be read.
fn requested_by(claim: &Value) -> u64 {
    match &claim["spec"]["resources"]["requests"]["storage"] {
        Value::String(text) => parse_quantity(text.trim()),
        number => parse_quantity(&number.to_string()),
    }
    .unwrap_or(0)
}

/// The bytes that the claims of these manifests request at one site. `replicas` gives the number of
/// pods of a StatefulSet.
pub fn requested_bytes(manifests: &[Value], replicas: impl Fn(&Value) -> u64) -> u64 {
    let claims = requested_claims(manifests, replicas).into_iter();
    claims.fold(0, |sum, (.., bytes)| sum.saturating_add(bytes))
}

/// Each claim or template of these manifests, with the number of its claims and all their bytes.
pub fn requested_claims(
    manifests: &[Value],
    replicas: impl Fn(&Value) -> u64,
) -> Vec<(&Value, u64, u64)> {
    let declared = Claims::of(manifests).declared;
    let mut claims = Vec::new();
    for manifest in manifests {
        let mut templates = templates_of(manifest).filter(|_| manifest["kind"] == "StatefulSet");
        for claim in claims_in(manifest) {
            // A StatefulSet does not create a claim that is among the manifests.
            let count = templates.next().map_or(1, |template| {
                let first = manifest["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
                let all = replicas(manifest);
                let is_used = |name: &&String| {
                    let number = name.strip_prefix(&template).map(str::parse::<u64>);
                    number.and_then(Result::ok).is_some_and(|number| {
                        (first..first.saturating_add(all)).contains(&number)
                            && **name == format!("{template}{number}")
                    })
                };
                all - declared.iter().filter(is_used).count() as u64
            });
            claims.push((claim, count, requested_by(claim).saturating_mul(count)));
        }
    }
    claims
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claim(name: &str, spec: &Value) -> Value {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
    }

    fn set(spec: &Value) -> Value {
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
            "spec": {"volumeClaimTemplates": [claim("data", spec)]}})
    }

    #[test]
    fn only_file_systems_that_the_manifests_create_can_be_copied() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [],
            "volumes": [{"persistentVolumeClaim": {"claimName": "rows"}}]}});
        let custom = json!({"apiVersion": "example.org/v1", "kind": "Database"});
        let machine = json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": "box"},
            "spec": {"cpu": 1, "memory": "1Gi", "disk": "9Gi", "image": "debian-12"}});
        let found = ["rows".to_owned()];
        for (manifest, words) in [
            (&claim("rows", &json!({"volumeMode": "Block"})), "block"),
            (&pod, "no manifest"),
            (&custom, "custom kind"),
            (&machine, "disk of VirtualMachine/box"),
        ] {
            let why = obstacle(std::slice::from_ref(manifest), &found).unwrap();
            assert!(why.contains(words), "{why}");
        }
        let once = set(&json!({"accessModes": ["ReadWriteOncePod"]}));
        let whole = [claim("rows", &json!({})), once, pod, custom];
        assert!(mounted_once(&whole).unwrap().contains("copyAfterStop"));
        assert_eq!(obstacle(&whole, &found), None);
    }

    #[test]
    fn a_template_counts_for_each_pod_that_has_no_claim_among_the_manifests() {
        let size = |size: Value| json!({"resources": {"requests": {"storage": size}}});
        for (name, bytes) in [
            ("logs", 3005),
            ("data-db-1", 2005),
            ("data-db-01", 3005),
            ("data-db-3", 3005),
        ] {
            let manifests = [set(&size("1k".into())), claim(name, &size(5.into()))];
            assert_eq!(requested_bytes(&manifests, |_| 3), bytes, "{name}");
        }
    }
}
