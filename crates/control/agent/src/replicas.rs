//! The number of pods that an autoscaler has given an application, which a move must not lose.
//!
//! The old site reports it, and the new one starts with it. After that the autoscaler decides.

use std::collections::BTreeMap;

use krake_workload::scalers::{scalers, scalers_of};
use krake_workload::title;
use serde_json::{Value, json};

/// The number of pods of each autoscaled object among `manifests`. `replicas` has the numbers of
/// all objects, as the backend reports them.
pub(crate) fn scaled(
    manifests: &[Value],
    replicas: &BTreeMap<String, u32>,
) -> BTreeMap<String, u32> {
    let counted = scalers(manifests).filter_map(|scaler| {
        let target = format!("{}/{}", scaler.target.0, scaler.target.1);
        let pods = replicas.get(&target).copied()?;
        (pods > 0 || scaler.to_zero).then_some((target, pods))
    });
    counted.collect()
}

/// Sets the number of pods of autoscaled objects, except those that the user has paused. Zero is no
/// pause if the autoscaler may set it.
pub(crate) fn start_with(manifests: &mut [Value], replicas: &BTreeMap<String, u32>) {
    let wakes = |one| scalers_of(one, manifests).any(|scaler| scaler.to_zero);
    let wakes = Vec::from_iter(
        manifests
            .iter()
            .map(|one| replicas.contains_key(&title(one)) && wakes(one)),
    );
    for (manifest, wakes) in manifests.iter_mut().zip(wakes) {
        let pods = replicas.get(&title(manifest));
        // Indexing would add a `spec` to objects that have none.
        let spec = manifest.get_mut("spec").and_then(Value::as_object_mut);
        if let (Some(pods), Some(spec)) = (pods, spec)
            && (wakes || spec.get("replicas") != Some(&json!(0)))
        {
            spec.insert("replicas".to_owned(), json!(pods));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifests(others: &[Value]) -> Vec<Value> {
        let scaler = json!({"kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
            "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web"}}});
        let web = json!({"kind": "Deployment", "metadata": {"name": "web"}, "spec": {}});
        [&[web, scaler], others].concat()
    }

    #[test]
    fn each_autoscaled_object_has_its_own_number_of_pods() {
        let numbers = |numbers: &[(&str, u32)]| -> BTreeMap<String, u32> {
            let numbers = numbers.iter();
            numbers
                .map(|(name, pods)| ((*name).to_owned(), *pods))
                .collect()
        };
        let seen = numbers(&[
            ("Deployment/api", 3),
            ("Deployment/web", 8),
            ("StatefulSet/db", 2),
        ]);
        let web = numbers(&[("Deployment/web", 8)]);
        assert_eq!(scaled(&manifests(&[]), &seen), web);
        let second = json!({"kind": "ScaledObject", "spec": {"scaleTargetRef": {"name": "api"}}});
        let both = numbers(&[("Deployment/api", 3), ("Deployment/web", 8)]);
        assert_eq!(scaled(&manifests(&[second]), &seen), both);
        let none = BTreeMap::new();
        assert_eq!(scaled(&manifests(&[])[..1], &seen), none, "no autoscaler");
        assert_eq!(scaled(&manifests(&[]), &none), none, "not observed yet");
        let paused = numbers(&[("Deployment/web", 0)]);
        assert_eq!(scaled(&manifests(&[]), &paused), none);
    }

    #[test]
    fn a_new_copy_follows_keda_to_and_from_zero() {
        let keda = json!({"kind": "ScaledObject", "spec": {"scaleTargetRef": {"name": "web"}}});
        for (written, running) in [(2, 0), (0, 3)] {
            let web = json!({"kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": written}});
            let mut new = [web, keda.clone()];
            let seen = scaled(&new, &[("Deployment/web".to_owned(), running)].into());
            start_with(&mut new, &seen);
            assert_eq!(new[0]["spec"]["replicas"], running);
        }
    }

    #[test]
    fn a_new_copy_starts_with_them_unless_it_is_paused() {
        let eight = BTreeMap::from([("Deployment/web".to_owned(), 8)]);
        let settings = json!({"kind": "ConfigMap", "metadata": {"name": "web"}});
        let before = manifests(&[settings]);
        let mut new = before.clone();
        start_with(&mut new, &eight);
        assert_eq!(new[0]["spec"]["replicas"], 8);
        assert_eq!(new[1..], before[1..]);
        new[0]["spec"]["replicas"] = 0.into();
        start_with(&mut new, &eight);
        assert_eq!(new[0]["spec"]["replicas"], 0);
    }
}
