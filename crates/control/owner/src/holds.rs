//! What keeps an application from moving for a better score, beside its data and its Jobs.

use krake_model::application::{CopyRole, CopyState, MigrationStrategy};
use krake_model::command::Action;
use krake_model::continuity::UnreadyState;
use krake_workload::moving::Veto;

use crate::classify::is_up;
use crate::{Memory, StoredApp, continuity, controllers};

/// Why the application stays, and how its user frees it. It names each cause.
pub(crate) fn hold(app: &StoredApp, memory: &Memory) -> Option<String> {
    app.active()?;
    let causes = [
        rollout(app, memory),
        veto(app, memory),
        outage(app),
        level(app),
    ];
    let causes = Vec::from_iter(causes.into_iter().flatten());
    (!causes.is_empty()).then(|| causes.join(". Also, "))
}

fn rollout(app: &StoredApp, memory: &Memory) -> Option<String> {
    let holdable = &app.outline.moving.holdable;
    let first = holdable.first().filter(|_| app.is_upgraded)?;
    let rollouts = controllers::rollouts(app, memory);
    let differs = |title: &&String| rollouts.get(*title).is_some_and(|rollout| rollout.differs);
    if let Some(title) = holdable.iter().find(differs) {
        let step = match title.split_once('/') {
            Some(("Deployment", _)) => "resume it",
            Some(("StatefulSet", _)) => "lower its partition to 0, or delete the old pods",
            _ => "delete the old pods",
        };
        return Some(format!(
            "{title} holds a rollout, and some of its pods differ from its template; to free it, {step}, or roll it back"
        ));
    }
    let is_known = match continuity::seen(app, memory) {
        Some(report) => {
            let is_told = |title| report.rollouts.contains_key(title);
            is_up(report) && holdable.iter().all(is_told)
        }
        None => app.status.copies.iter().any(|copy| {
            (copy.role, copy.state, Some(copy.epoch))
                == (CopyRole::Active, CopyState::Ready, app.epoch())
        }),
    };
    (!is_known || !app.is_newest())
        .then(|| format!("{first} may hold a rollout, and its site has not reported its pods yet"))
}

fn veto(app: &StoredApp, memory: &Memory) -> Option<String> {
    let runs = |veto: &Veto| {
        let mut unready = continuity::unready(app, memory).into_iter();
        unready.any(|work| work.name == veto.title && work.state == UnreadyState::Running)
    };
    let mut vetoes = app.outline.moving.vetoes.iter();
    let Veto { title, setting, .. } = vetoes.find(|veto| !veto.is_work || runs(veto))?;
    Some(format!(
        "{title} forbids a disruption with `{setting}`; to free it, change or remove that setting"
    ))
}

fn outage(app: &StoredApp) -> Option<String> {
    let title = app.outline.moving.singletons.first();
    let title = title.filter(|_| !app.has_strategy)?;
    let flag = match app.policy.migration_strategy {
        MigrationStrategy::Surge => "--strategy surge",
        MigrationStrategy::Recreate => "--strategy recreate",
    };
    Some(format!(
        "the pods of {title} would stop before they start elsewhere; {} accepts that outage",
        app.app.command(Action::Set(flag))
    ))
}

/// Nodes of the last release drop what a new copy needs to continue these objects.
fn level(app: &StoredApp) -> Option<String> {
    let (outline, moving) = (&app.outline, &app.outline.moving);
    let ended = outline.set_up.values().filter(|_| !app.needs.has_data);
    let schedules = moving.cron_jobs.iter().chain(&moving.schedules);
    let mut all = moving.holdable.iter().chain(schedules).chain(ended);
    let title = all.next().filter(|_| !app.is_upgraded)?;
    Some(format!(
        "a new copy would start {title} over; to free it, upgrade every node, then run `krakectl upgrade finish`"
    ))
}

#[cfg(test)]
mod tests {
    use krake_model::assignment::ReportedState;
    use krake_model::controllers::HeldRollout;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{HOLD, Play};

    fn workload(kind: &str, mut spec: Value) -> Value {
        spec["template"] = json!({"spec": {"containers": [{"name": "a"}]}});
        json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec})
    }

    /// An application that is ready at the first site, whose rollouts may differ.
    fn running(manifest: &Value, migration: &Value, differs: bool) -> Play {
        let spec = json!({"source": {"manifests": [manifest]}, "migration": migration});
        let mut play = Play::with(&[20.0, 300.0], spec);
        for site in &mut play.world.sites {
            site.kinds = play.app.needs.kinds.clone().into();
        }
        for _ in 0..2 {
            play.settle();
            let holdable = play.app.outline.moving.holdable.clone();
            let rollout = HeldRollout {
                differs,
                ..HeldRollout::default()
            };
            let report = play.report(1, ReportedState::Ready);
            report.namespace = Some("shop".to_owned());
            report.rollouts = holdable
                .into_iter()
                .map(|title| (title, rollout.clone()))
                .collect();
        }
        play.show();
        play
    }

    fn moves_for_a_score(play: &mut Play) -> bool {
        play.world.sites[0]
            .metrics
            .insert("carbon".to_owned(), 900.0);
        for _ in 0..2 {
            play.pass(HOLD);
            play.settle();
        }
        play.copies() != "site1:active"
    }

    #[test]
    fn a_hold_names_its_way_out_and_stops_no_drain() {
        let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
            "metadata": {"name": "a"}, "spec": {"maxUnavailable": 0}});
        let allowed = json!({"enabled": true});
        for (manifest, way_out) in [
            (workload("Deployment", json!({"paused": true})), "resume it"),
            (
                workload("StatefulSet", json!({})),
                "set default/shop --strategy surge",
            ),
            (budget, "forbids a disruption with `maxUnavailable`"),
        ] {
            let mut play = running(&manifest, &allowed, true);
            let why = hold(&play.app, &play.memory).unwrap();
            assert!(why.contains(way_out), "{why}");
            assert!(!moves_for_a_score(&mut play), "{why}");
            play.world.sites[0].draining = true;
            play.pass(1);
            play.settle();
            assert_eq!(play.copies(), "site1:outgoing site2:active");
        }
    }

    #[test]
    fn a_strategy_or_equal_pods_free_an_application() {
        for (manifest, migration) in [
            (workload("Deployment", json!({"paused": true})), json!({})),
            (
                workload("StatefulSet", json!({})),
                json!({"strategy": "surge"}),
            ),
            (
                workload("StatefulSet", json!({})),
                json!({"strategy": "recreate"}),
            ),
        ] {
            assert!(moves_for_a_score(&mut running(
                &manifest, &migration, false
            )));
        }
    }

    #[test]
    fn a_new_template_is_held_before_its_site_has_reported_it() {
        let paused = workload("Deployment", json!({"paused": true}));
        let mut play = running(&paused, &json!({}), false);
        play.app.generation += 1;
        assert!(!moves_for_a_score(&mut play));
    }

    #[test]
    fn below_the_newest_level_a_rollout_holds_and_a_singleton_is_recreated() {
        let set = workload(
            "StatefulSet",
            json!({"updateStrategy": {"type": "OnDelete"}}),
        );
        let mut play = running(&set, &json!({"strategy": "surge"}), false);
        play.app.is_upgraded = false;
        assert!(
            hold(&play.app, &play.memory)
                .unwrap()
                .contains("upgrade finish")
        );
        assert!(!moves_for_a_score(&mut play));
        play.world.sites[0].draining = true;
        play.pass(1);
        play.settle();
        assert_eq!(play.copies(), "site1:deleting");
        assert_eq!(play.app.assigned().unwrap().singletons, None);
    }
}
