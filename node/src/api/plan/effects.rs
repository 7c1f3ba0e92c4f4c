//! The sentences of a plan: where an application would run, and what it would lose.

use krake_answers::decisions::PlannedEffect;
use krake_answers::effects::{Effect, effects, obstacle, of_costs, of_move};
use krake_kube_api::error::escaped;
use krake_kube_api::{schema, types};
use krake_model::Viewed as _;
use krake_model::application::Pin;
use krake_model::decision::DecisionRecord;
use krake_model::stakes::Costs;
use krake_node_objects::admission::transfers;
use krake_workload::{secrets, title};
use serde_json::Value;

use super::Question;

/// The most unknown fields that a plan names for an application.
const UNKNOWN_MAX: usize = 20;

/// The effects and the warnings of the `decisions` for the sites of an application.
pub(super) fn of(
    question: &Question,
    decisions: &[DecisionRecord],
    costs: &Costs,
) -> (Vec<PlannedEffect>, Vec<String>) {
    let (object, old) = (&question.object, question.old.as_ref());
    let pin = pin_of(object).filter(|pin| old.and_then(pin_of).as_ref() != Some(pin));
    let mut warnings = unknown_fields(old, object);
    let refused = pin.iter().zip(decisions);
    let refused = refused.filter_map(|(pin, decision)| obstacle(decision, &pin.site, "it"));
    warnings.extend(refused.map(|text| format!("{text}; it moves as soon as that changes")));
    let has_fault = !warnings.is_empty();
    warnings.extend(of_costs(costs));
    let chosen = decisions.first().and_then(|first| first.chosen.as_ref());
    let ends = question.problem.current.as_ref().zip(chosen);
    if let Some((from, to)) = ends.filter(|(from, to)| from != to) {
        let copied = transfers::of_move(object, &question.app.status, &from.site, &to.site);
        // A move with data waits for the Jobs, and the costs name those of a namespace already.
        if copied.is_none() && costs.jobs.is_empty() {
            warnings.extend(of_move(object, &to.site, pin.and_then(|pin| pin.volumes)));
        }
        warnings.extend(copied);
    }
    let planned = |(effect, text)| PlannedEffect {
        text: escaped(&format!("{}: {text}", question.app.app)),
        works: effect != Effect::Warning && !has_fault,
    };
    let effects = effects(object, decisions).into_iter().map(planned);
    (effects.collect(), warnings)
}

fn pin_of(object: &Value) -> Option<Pin> {
    object.app_view().pin().ok()?
}

/// Warnings about the fields of changed manifests that their kinds do not have. Admission lets them
/// pass, because a site may have a newer Kubernetes than this node knows.
fn unknown_fields(old: Option<&Value>, object: &Value) -> Vec<String> {
    let known = old.map_or(&[][..], |old| old.manifests());
    let manifests = object.manifests().iter();
    // The values of a Secret may be hidden or sealed here.
    let changed = manifests.filter(|new| !known.contains(new) && !secrets::means_secret(new));
    let warnings = changed.filter_map(|manifest| {
        let schema = types::schema(manifest["apiVersion"].as_str()?, manifest["kind"].as_str()?)?;
        let (causes, title) = (
            schema::prune_unknown(&schema, &mut manifest.clone()),
            title(manifest),
        );
        Some(
            causes
                .into_iter()
                .map(move |cause| format!("expect the sites to refuse {title}: {}", cause.message)),
        )
    });
    warnings.flatten().take(UNKNOWN_MAX).collect()
}
