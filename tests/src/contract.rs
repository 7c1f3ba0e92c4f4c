//! The contract of the driver: one suite of cases for any Kubernetes, embedded or real.
//!
//! Every case has its own namespaces, so they run side by side on one cluster. Cases
//! wait for states, and never for a fixed time.

mod applying;
mod confining;
mod connecting;
mod continuing;
mod deleting;
mod fitting;
mod naming;
mod observing;
mod owning;
mod plain;
mod stopping;
mod support;

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, bail};
use tokio::sync::Semaphore;

use self::support::{Site, WITHIN};

/// How many cases share a cluster. Each has a driver with many connections: the embedded cluster
/// refuses more than 512, and a real one on two cores answers too late.
const AT_ONCE: usize = 16;

type Running = Pin<Box<dyn Future<Output = Result<()>> + Send>>;
type Case = (&'static str, fn(Site) -> Running);

macro_rules! cases {
    ($($module:ident: [$($name:ident),* $(,)?]),* $(,)?) => {
        &[$($((stringify!($name), |site| Box::pin($module::$name(site))),)*)*]
    };
}

/// Cases about refused pods and users. The embedded Kubernetes admits all, so these need a real
/// one.
const REAL_CASES: &[Case] = cases![
    owning: [pods_that_the_site_does_not_admit_are_named],
    connecting: [the_rights_that_operators_are_told_are_enough],
];

/// All other cases, by name.
const CASES: &[Case] = cases![
    applying: [
        six_kinds_become_ready,
        applying_again_changes_nothing,
        custom_objects_are_applied,
        a_definition_and_its_objects_come_together,
        what_a_new_version_lacks_is_removed,
        drift_is_noticed_and_repaired,
        fields_of_others_stay,
        a_new_image_is_rolled_out,
        what_the_cluster_filled_in_is_not_in_the_way,
        an_autoscaler_has_the_say_over_replicas,
        a_job_that_has_run_does_not_run_again,
        a_name_that_is_there_twice_is_applied,
        a_job_that_is_changed_runs_anew,
        manifests_of_another_cluster_are_applied,
        what_cannot_run_is_not_ready_and_says_why,
    ],
    owning: [
        two_apps_that_want_the_same_object_conflict,
        what_another_cluster_may_take_is_forbidden_not_invalid,
        what_krake_did_not_make_is_left_alone,
        the_default_account_is_taken_over_and_left,
        what_another_site_runs_is_left_alone,
        an_existing_namespace_is_never_adopted,
        a_namespace_has_the_pod_security_that_the_site_wants,
        an_older_epoch_is_refused_also_after_a_restart,
        cluster_scoped_kinds_are_refused,
        denied_kinds_are_refused,
        apps_of_other_namespaces_are_refused,
        an_unknown_kind_is_unsupported,
        a_wrong_manifest_is_invalid,
    ],
    naming: [
        a_namespace_keeps_its_place_with_real_names,
        the_first_site_of_a_cluster_gets_a_real_name,
        a_namespace_with_the_label_is_the_place,
    ],
    confining: [
        a_forbidden_role_is_refused_also_in_a_new_version,
        a_failover_starts_without_a_forbidden_role,
        a_plain_role_that_is_forbidden_stops_no_other,
        a_forbidden_role_that_runs_is_named_and_stays,
        a_config_map_is_never_taken_for_a_ledger,
    ],
    deleting: [
        what_an_operator_has_put_into_a_namespace_stays,
        a_deletion_waits_for_finalizers_and_leaves_nothing,
        a_controller_goes_after_the_custom_objects_beside_it,
        a_deletion_ends_when_the_namespace_is_gone,
        an_app_comes_back_after_its_namespace_was_removed,
        a_first_apply_that_was_cut_short_is_removed,
    ],
    fitting: [
        what_fits_nowhere_is_refused_with_the_numbers,
        promised_room_is_kept_and_counts_once,
        a_cluster_that_grows_takes_what_fits_on_a_new_machine,
    ],
    observing: [
        a_restarted_driver_sees_what_runs,
        changes_are_told,
        a_change_of_a_kept_claim_is_told_without_an_application,
        where_services_can_be_reached_is_told,
        the_inventory_counts_what_pods_request,
        why_the_cluster_refuses_pods_is_told,
        what_never_got_a_volume_has_no_data,
        a_claim_without_a_class_gets_a_volume,
        a_paused_deployment_is_ready_only_with_its_pods,
    ],
    continuing: [
        a_job_that_cannot_skip_runs_whole,
        a_part_never_runs_without_its_indexes,
    ],
    plain: [
        only_a_changed_plain_object_is_applied,
        a_refused_plain_object_stops_no_other,
        a_plain_hook_runs_once_for_each_uid,
    ],
    stopping: [
        an_exclusive_app_stops_without_loss_and_starts_again,
        every_kind_of_pods_is_stopped,
    ],
    connecting: [
        a_kubeconfig_that_points_nowhere_is_named,
        an_api_that_does_not_answer_is_unreachable,
        a_wrong_token_is_unreachable,
        a_renewed_kubeconfig_is_read,
        which_cluster_it_is_is_told,
    ],
];

/// Runs every case for the embedded cluster of `kubeconfig`.
///
/// # Panics
/// When cases fail, with their names and errors.
pub async fn run(kubeconfig: &Path) {
    run_all(kubeconfig, CASES).await;
}

/// Runs every case on a real cluster.
///
/// # Panics
/// When cases fail, with their names and errors.
pub async fn run_on_real(kubeconfig: &Path) {
    run_all(kubeconfig, &[CASES, REAL_CASES].concat()).await;
}

/// Runs the cases whose names contain `KRAKE_CASE`, or all of them without that variable.
async fn run_all(kubeconfig: &Path, all: &[Case]) {
    let all = krake_conformance::selected(all).unwrap_or_else(|error| panic!("{error}"));
    let turns = Arc::new(Semaphore::new(AT_ONCE));
    let mut cases = tokio::task::JoinSet::new();
    for &(name, case) in &all {
        let site = Site {
            kubeconfig: kubeconfig.to_owned(),
            case: name,
        };
        let turn = Arc::clone(&turns).acquire_owned();
        cases.spawn(async move {
            let _turn = turn.await;
            let started = Instant::now();
            let outcome = tokio::time::timeout(WITHIN * 2, case(site)).await;
            let outcome = outcome.unwrap_or_else(|_| bail!("it does not end"));
            (name, started.elapsed(), outcome)
        });
    }
    let mut failed = Vec::new();
    while let Some(ended) = cases.join_next().await {
        let (name, took, outcome) = ended.expect("a case does not panic");
        if let Err(error) = outcome {
            failed.push(format!("{name} ({} ms): {error:#}", took.as_millis()));
        }
    }
    assert!(
        failed.is_empty(),
        "{} of {} cases failed:\n{}",
        failed.len(),
        all.len(),
        failed.join("\n")
    );
}
