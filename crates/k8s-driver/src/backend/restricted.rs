//! Applies the site's policy about [restricted fields](krake_workload::restricted).

use krake_driver::{BackendError, Code, Workload};
use krake_workload::restricted::{Field, uses};
use serde_json::Value;

use super::Inner;
use super::roles::NAMED_MAX;

impl Inner {
    /// The uses in a manifest that the operator has not allowed, each with the key that would.
    fn unallowed(&self, manifest: &Value) -> impl Iterator<Item = (String, &'static str)> {
        uses(manifest).into_iter().filter_map(|one| {
            let (key, allowed) = match one.field {
                Field::ExternalIp => ("allowed_external_ips", &self.config.allowed_external_ips),
                Field::PriorityClass => (
                    "allowed_priority_classes",
                    &self.config.allowed_priority_classes,
                ),
                Field::DeviceClass => (
                    "allowed_device_classes",
                    &self.config.allowed_device_classes,
                ),
            };
            let is_allowed = allowed.iter().any(|it| it == "*" || it == one.value);
            (!is_allowed).then(|| (one.to_string(), key))
        })
    }

    /// Refuses a manifest with such a use, unless that predates the restriction.
    pub(super) fn admit_uses(
        &self,
        workload: &Workload,
        manifest: &Value,
    ) -> Result<(), BackendError> {
        let new = (self.unallowed(manifest)).find(|(one, _)| !workload.earlier_uses.contains(one));
        new.map_or(Ok(()), |(one, key)| {
            let advice = match key {
                "allowed_device_classes" => "no limit counts; request a resource such as `nvidia.com/gpu`",
                _ => "affects other namespaces; remove that",
            };
            let why = format!(
                "this site does not admit {one}, which {advice}, or ask the site's operator to add it to `{key}`"
            );
            Err(BackendError::new(Code::Forbidden, why))
        })
    }

    /// Notes the earlier uses of a workload that is being applied.
    pub(super) fn note_tolerated(&self, workload: &Workload) {
        let all = workload
            .components
            .iter()
            .flat_map(|one| self.unallowed(one));
        let earlier = all.filter(|(one, _)| workload.earlier_uses.contains(one));
        let named = earlier
            .take(NAMED_MAX)
            .map(|(one, key)| format!("{one} (`{key}`)"));
        let (named, app) = (Vec::from_iter(named).join(", "), &workload.app);
        let mut tolerated = self.tolerated.lock();
        tolerated.remove(&workload.uid);
        if !named.is_empty() {
            let finding = format!(
                "{app} keeps running with fields that a new application could not use: {named}. Ask its user to remove them, or allow them"
            );
            tolerated.insert(workload.uid, finding);
        }
    }

    /// The findings about the applications that have such uses here.
    pub(super) fn tolerated_uses(&self) -> Vec<String> {
        let (known, mut tolerated) = (self.known.lock(), self.tolerated.lock());
        tolerated.retain(|uid, _| known.contains_key(uid));
        tolerated.values().take(NAMED_MAX).cloned().collect()
    }
}
