//! Checks `spec.ttlAfterFinished`.

use std::time::Duration;

use krake_model::ApplicationSpec;
use krake_workload::outline::Outline;

use crate::check::Check;
use crate::several::Several;

const FIELD: &str = "spec.ttlAfterFinished";

impl Check {
    pub(crate) fn ttl(&mut self, spec: &ApplicationSpec, several: Option<&Several>) {
        if spec.ttl_after_finished.is_none() {
            return;
        }
        self.duration(FIELD, spec.ttl_after_finished.clone(), Duration::ZERO, 0);
        let jobs = Outline::of(&spec.source.manifests).jobs;
        let why = if spec.source.namespace.is_some() {
            "would delete all plain objects of the namespace: set `ttlSecondsAfterFinished` in each Job instead"
        } else if several.is_some_and(Several::is_many) {
            "cannot be used at several sites: leave it or `placement.sites` out"
        } else if jobs.iter().all(|job| job.is_hook) {
            "has no effect without a Job that is no hook: leave it out"
        } else {
            return;
        };
        self.error(FIELD, why);
    }
}
