//! Checks the fields of Jobs and `CronJob`s that depend on each other. A Job that every cluster
//! refuses would otherwise wait for a site.

use krake_kube_api::{Cause, is_domain_label, is_key};
use krake_workload::jobs::{check_schedule, check_time_zone};
use serde_json::Value;

use super::{Checks, LABEL_MAX};
use crate::JOB_LABELS;
use crate::object::{list, name, number, text};

/// The most parallel pods, and the most failed indexes, of an Indexed Job. A Job with more
/// completions than this and a limit for each index may have a tenth of it.
const INDEXES_MAX: i64 = 100_000;
/// The most rules of a policy, and the most conditions of a rule.
const RULES_MAX: usize = 20;
/// The most exit codes of a rule.
const EXIT_CODES_MAX: usize = 255;
/// The longest list of indexes, in bytes.
const INDEXES_BYTES_MAX: usize = 64 * 1024;

impl Checks<'_> {
    /// Checks the length of a list, and returns the pointers to its allowed items.
    fn items(&mut self, at: &str, most: usize) -> Vec<String> {
        let count = list(self.object, at).len();
        self.refuse_if(
            count > most,
            at,
            &format!("has {count} items, at most {most} are allowed"),
        );
        (0..count.min(most))
            .map(|index| format!("{at}/{index}"))
            .collect()
    }

    pub(super) fn job(&mut self) {
        let spec = self.at("/spec");
        self.job_spec("/spec");
        if spec["manualSelector"] == true {
            self.workload();
        } else {
            let mut keys = self.entries("/spec/selector/matchLabels");
            let is_own = keys.any(|(key, _)| !JOB_LABELS.contains(&key.as_str()));
            let rule = "is generated; leave it out, or set `manualSelector: true`";
            self.refuse_if(is_own, "/spec/selector", rule);
        }
        let count = number(spec, "/completions").filter(|count| *count > 0);
        if let Some(count) = count.filter(|_| spec["completionMode"] == "Indexed") {
            let host = format!("{}-{}", name(self.object), count - 1);
            let rule = format!(
                "the last pod would have the host name {host}, which must have at most 63 characters and no dot"
            );
            let is_wrong = host.len() > LABEL_MAX || !is_domain_label(&host);
            self.refuse_if(is_wrong, "/metadata/name", &rule);
        }
    }

    pub(super) fn cron_job(&mut self) {
        const JOB: &str = "/spec/jobTemplate/spec";
        self.job_spec(JOB);
        let rule = "the Jobs of a CronJob get generated selectors; leave it out";
        self.refuse_if(true, &format!("{JOB}/selector"), rule);
        let is_manual = self.at(JOB)["manualSelector"] == true;
        self.refuse_if(is_manual, &format!("{JOB}/manualSelector"), rule);
        let schedule = text(self.object, "/spec/schedule");
        if schedule.is_empty() {
            self.causes.push(Cause::required("spec.schedule"));
        } else if let Err(rule) = check_schedule(schedule) {
            self.invalid("spec.schedule", schedule, rule);
        }
        if let Some(zone) = self.at("/spec/timeZone").as_str()
            && let Err(rule) = check_time_zone(zone)
        {
            self.invalid("spec.timeZone", zone, rule);
        }
        self.one_of("/spec/concurrencyPolicy", &["Allow", "Forbid", "Replace"]);
        for field in [
            "startingDeadlineSeconds",
            "successfulJobsHistoryLimit",
            "failedJobsHistoryLimit",
        ] {
            self.within(&format!("/spec/{field}"), 0, i64::MAX);
        }
    }

    fn job_spec(&mut self, root: &str) {
        let (spec, at) = (self.at(root), |field: &str| format!("{root}/{field}"));
        let is_indexed = spec["completionMode"] == "Indexed";
        let completions = number(spec, "/completions").unwrap_or(0);
        let is_huge =
            is_indexed && completions > INDEXES_MAX && spec.get("backoffLimitPerIndex").is_some();
        let most = match (is_indexed, is_huge) {
            (false, _) => i64::MAX,
            (true, false) => INDEXES_MAX,
            (true, true) => INDEXES_MAX / 10,
        };
        self.within(&at("parallelism"), 0, most);
        let failed = if is_indexed {
            number(spec, "/completions")
        } else {
            None
        };
        self.within(&at("maxFailedIndexes"), 0, most.min(failed.unwrap_or(most)));
        for field in [
            "completions",
            "activeDeadlineSeconds",
            "backoffLimit",
            "backoffLimitPerIndex",
            "ttlSecondsAfterFinished",
        ] {
            self.within(&at(field), 0, i64::MAX);
        }
        self.one_of(&at("completionMode"), &["NonIndexed", "Indexed"]);
        self.require_if(is_indexed, &at("completions"), "an Indexed Job needs it");
        let why = format!(
            "a Job with backoffLimitPerIndex and more than {INDEXES_MAX} completions needs it"
        );
        self.require_if(is_huge, &at("maxFailedIndexes"), &why);
        let has_most = spec.get("maxFailedIndexes").is_some();
        self.require_if(
            has_most,
            &at("backoffLimitPerIndex"),
            "maxFailedIndexes needs it",
        );
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            self.refuse_if(!is_indexed, &at(field), "needs `completionMode: Indexed`");
        }
        let manager = text(spec, "/managedBy");
        let is_path = (manager.split_once('/'))
            .is_some_and(|(host, path)| !host.is_empty() && !path.is_empty());
        let rule =
            "must be a domain and a path with at most 63 characters, such as example.org/queue";
        self.refuse_if(
            !is_path || manager.len() > LABEL_MAX,
            &at("managedBy"),
            rule,
        );
        if spec.get("podFailurePolicy").is_some() {
            self.failure_policy(root);
        } else {
            self.one_of(
                &at("podReplacementPolicy"),
                &["Failed", "TerminatingOrFailed"],
            );
        }
        if is_indexed && spec.get("successPolicy").is_some() {
            self.success_policy(&at("successPolicy/rules"), completions);
        }
    }

    fn failure_policy(&mut self, root: &str) {
        let spec = self.at(root);
        let pod = &spec["template"]["spec"];
        let restarts = pod["restartPolicy"] == "OnFailure";
        let at = format!("{root}/template/spec/restartPolicy");
        self.refuse_if(
            restarts,
            &at,
            "must be Never in a Job with podFailurePolicy",
        );
        let (is_early, at) = (
            spec["podReplacementPolicy"] != "Failed",
            format!("{root}/podReplacementPolicy"),
        );
        self.refuse_if(
            is_early,
            &at,
            "must be Failed in a Job with podFailurePolicy",
        );
        for at in self.items(&format!("{root}/podFailurePolicy/rules"), RULES_MAX) {
            let (rule, action) = (self.at(&at), format!("{at}/action"));
            self.one_of(&action, &["Count", "FailIndex", "FailJob", "Ignore"]);
            let lacks_limit =
                rule["action"] == "FailIndex" && spec.get("backoffLimitPerIndex").is_none();
            self.refuse_if(lacks_limit, &action, "needs backoffLimitPerIndex");
            let has_codes = rule.get("onExitCodes").is_some();
            let has_conditions = !list(rule, "/onPodConditions").is_empty();
            self.refuse_if(
                has_codes == has_conditions,
                &at,
                "must have either onExitCodes or onPodConditions",
            );
            if has_codes {
                self.exit_codes(&format!("{at}/onExitCodes"), pod);
            }
            for at in self.items(&format!("{at}/onPodConditions"), RULES_MAX) {
                let pattern = self.at(&at);
                let rule = "must be the type of a condition, such as DisruptionTarget";
                self.refuse_if(!is_key(text(pattern, "/type")), &format!("{at}/type"), rule);
                if !text(pattern, "/status").is_empty() {
                    self.one_of(&format!("{at}/status"), &["True", "False", "Unknown"]);
                }
            }
        }
    }

    fn exit_codes(&mut self, at: &str, pod: &Value) {
        let (wanted, values) = (self.at(at), format!("{at}/values"));
        self.one_of(&format!("{at}/operator"), &["In", "NotIn"]);
        let mut containers = list(pod, "/containers")
            .iter()
            .chain(list(pod, "/initContainers"));
        let is_unknown = !containers.any(|container| container["name"] == wanted["containerName"]);
        self.refuse_if(
            is_unknown,
            &format!("{at}/containerName"),
            "must name a container of the pod",
        );
        self.require_if(true, &values, "at least one exit code");
        self.items(&values, EXIT_CODES_MAX);
        let codes = Vec::from_iter(list(wanted, "/values").iter().filter_map(Value::as_i64));
        let rises = codes.is_sorted_by(|one, next| one < next);
        self.refuse_if(
            !rises,
            &values,
            "must be in ascending order, without duplicates",
        );
        let has_success = wanted["operator"] == "In" && codes.contains(&0);
        self.refuse_if(has_success, &values, "must not have 0 with the operator In");
    }

    fn success_policy(&mut self, rules: &str, completions: i64) {
        self.require_if(true, rules, "at least one rule");
        for at in self.items(rules, RULES_MAX) {
            let rule = self.at(&at);
            let indexes = rule["succeededIndexes"].as_str();
            let is_empty = indexes.is_none() && rule.get("succeededCount").is_none();
            self.refuse_if(
                is_empty,
                &at,
                "must have succeededCount or succeededIndexes",
            );
            let count = indexes.map_or(Some(completions), |text| count_indexes(text, completions));
            let form = format!("must be ascending indexes below {completions}, such as 0,2-4");
            self.refuse_if(count.is_none(), &format!("{at}/succeededIndexes"), &form);
            self.within(
                &format!("{at}/succeededCount"),
                0,
                count.unwrap_or(completions),
            );
        }
    }
}

/// How many indexes a text such as `0,2-4` names. `None` if it is not valid.
fn count_indexes(text: &str, completions: i64) -> Option<i64> {
    let (mut count, mut next) = (0, 0);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let range = part.split_once('-');
        let (first, last) = range.unwrap_or((part, part));
        let (first, last): (i64, i64) = (first.parse().ok()?, last.parse().ok()?);
        if first < next || last >= completions || (range.is_some() && last <= first) {
            return None;
        }
        (count, next) = (count + last - first + 1, last + 1);
    }
    (text.len() <= INDEXES_BYTES_MAX).then_some(count)
}
