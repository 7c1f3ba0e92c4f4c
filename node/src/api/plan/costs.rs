//! What a planned spec costs: the data that stays behind, and the Jobs that start over.

use itertools::Itertools as _;
use krake_model::ApplicationSpec;
use krake_model::Viewed as _;
use krake_model::continuity::UnreadyState;
use krake_model::decision::{DecisionRecord, Target, Trigger};
use krake_model::jobs::{JobKind, title_of};
use krake_model::plain::{APP, JOB_PREFIX};
use krake_model::stakes::{Costs, DisplacedJob};
use krake_node_catalog::records;
use krake_node_objects::admission::transfers::of_move;
use krake_owner::StoredApp;
use krake_owner::stakes::of_change;
use krake_owner::what_if::{Displacement, Supposed};
use krake_plain::batch::child::Inheritance;
use krake_spec::validate;
use krake_workload::jobs::JobView;
use krake_workload::jobs::parts::array_in;
use serde::Deserialize as _;

use super::dry_run::key_of;
use super::{Question, planned};
use crate::api::ApiParts;

/// `decisions` are those for the planned spec, and the copies at `retired` go without a successor.
pub(super) fn of(
    parts: &ApiParts,
    question: &Question,
    decisions: &[DecisionRecord],
    retired: &[Target],
) -> Costs {
    if question.problem.trigger != Trigger::SpecChanged {
        return Costs::default();
    }
    let (app, moment) = (&question.app, parts.federation.moment());
    let copied = decisions.iter().filter_map(|one| {
        let (from, to) = one.previous.as_ref().zip(one.chosen.as_ref())?;
        of_move(&question.object, &app.status, &from.site, &to.site).filter(|_| from != to)
    });
    Costs {
        data: copied
            .chain(of_change(app, &moment, decisions, retired))
            .collect(),
        jobs: match app.app.name == APP {
            true => [tied_jobs(app, decisions), displaced_jobs(parts, question)].concat(),
            false => Vec::new(),
        },
    }
}

/// The running Jobs that leave with their namespace. A move with data waits for their end instead.
fn tied_jobs(app: &StoredApp, decisions: &[DecisionRecord]) -> Vec<DisplacedJob> {
    let moves = decisions
        .iter()
        .filter_map(|one| one.previous.as_ref().zip(one.chosen.as_ref()));
    let (Some((from, to)), false) = (
        moves.exactly_one().ok().filter(|(from, to)| from != to),
        app.needs.has_data,
    ) else {
        return Vec::new();
    };
    let running = app.outline.jobs.iter().filter(|job| {
        let mut unready = app.status.unready.iter();
        unready.any(|one| one.state == UnreadyState::Running && one.name == title_of(&job.name))
    });
    let displaced = running.map(|job| DisplacedJob {
        name: job.name.clone(),
        array: None,
        from: from.site.clone(),
        to: Some(to.site.clone()),
        waits: false,
        fails: job.starts_once,
    });
    let crons = app.status.unready.iter().filter(|one| {
        one.state == UnreadyState::Running && JobKind::CronJob.name_in(&one.name).is_some()
    });
    let runs = crons.map(|cron| DisplacedJob {
        name: cron.name.clone(),
        array: None,
        from: from.site.clone(),
        to: Some(to.site.clone()),
        waits: false,
        fails: true,
    });
    displaced.chain(runs).collect()
}

/// Decides about each Job that is placed by itself, with the policy that it would inherit.
fn displaced_jobs(parts: &ApiParts, question: &Question) -> Vec<DisplacedJob> {
    let (federation, namespace) = (&parts.federation, &question.app.app.namespace);
    let (moment, definitions) = (federation.moment(), federation.definitions());
    let (mut supposed, inherited) = (Supposed::new(&moment), Inheritance::of(&question.object));
    let prefix = records::objects("applications", namespace).join(JOB_PREFIX);
    let children = federation.catalog.read_all(&prefix).into_iter();
    let displaced = children.filter_map(|(_, child, _)| {
        let key = key_of(&child);
        let job = child
            .manifests()
            .iter()
            .find(|one| JobView::job(one).is_some())?;
        let mut spec = inherited.spec(job, Some(&child));
        spec["source"] = child["spec"]["source"].clone();
        let spec = ApplicationSpec::deserialize(&spec).ok()?;
        let mut resolved = validate(&spec, namespace, &definitions, &parts.defaults).ok()?;
        federation.confine(namespace, &mut resolved.0.require);
        let (app, _) = planned(parts, &key, Some(&child), &spec, resolved);
        let (to, waits) = match supposed.decide_job(&app)? {
            Displacement::Moves(to) => (Some(to.site), false),
            Displacement::Waits => (None, true),
            Displacement::Stuck => (None, false),
        };
        Some(DisplacedJob {
            fails: JobView::job(job)?.starts_once(),
            name: key.job()?,
            array: array_in(&child).map(str::to_owned),
            from: app.active()?.target.site.clone(),
            to,
            waits,
        })
    });
    displaced.collect()
}
