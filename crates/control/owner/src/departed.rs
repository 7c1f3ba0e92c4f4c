//! Applications whose data is at a site that leaves the federation (I13).
//!
//! Such an application runs at its site until that has left. Then it has no copy, and its
//! assignment only says where the data is. It waits until the site joins again under its name, or
//! until its user abandons the data.

use krake_model::Timestamp;
use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::phase::Phase;
use krake_placement::decide::{Problem, SiteState};

use crate::left_behind::ways_back;
use crate::roles::assign_role;
use crate::volumes::{has_word, newest_data};
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp};

/// Where the application has data that only its user may leave behind.
pub(crate) fn held_at<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a Target> {
    newest_data(app, memory).filter(|_| !app.allows_empty_volumes)
}

/// The same, if that site is leaving or is no member any more.
pub(crate) fn leaving_with_data<'a>(
    app: &'a StoredApp,
    memory: &Memory,
    problem: &Problem,
) -> Option<&'a Target> {
    held_at(app, memory).filter(|data| {
        let stays = |site: &SiteState| site.target.node == data.node && !site.leaving;
        !problem.sites.iter().any(stays)
    })
}

/// The former site for whose data the application waits, without a copy.
pub(crate) fn awaited<'a>(app: &'a StoredApp, world: &dyn World) -> Option<&'a Target> {
    let assign = app.assigned()?;
    let waits = Phase::of(assign) == Phase::Unplaced && !app.allows_empty_volumes && !has_word(app);
    let data = assign.carry_over.data_at.as_ref();
    data.filter(|data| waits && world.has_left(&data.node))
}

/// How the user lets the application start without its newest data. `site` is where it would start
/// without any. With `now`, the text has the age of each other copy.
pub(crate) fn way_out(app: &StoredApp, site: &str, now: Option<Timestamp>) -> String {
    if app.order.is_some() {
        let fail_over = app.app.command(Action::FailOver);
        return format!("{fail_over} starts that copy at another site with empty volumes");
    }
    let mut ways = ways_back(app, now);
    ways.push(format!(
        "{abandon_data} starts it with empty volumes",
        abandon_data = app.app.command(Action::AbandonData(site))
    ));
    ways.join("; ")
}

/// Says what the application waits for, and what ends that.
pub(crate) fn waiting(app: &StoredApp, data: &Target, now: Option<Timestamp>) -> String {
    format!(
        "its data is at {data}, which has left the federation. It continues if that site joins again under its name; {}",
        way_out(app, "SITE", now)
    )
}

/// Notes where the data is when its site has left, and returns to it when that site has joined
/// again. No room is reserved there, because the old copy may still take it.
pub(crate) fn follow(app: &StoredApp, memory: &Memory, world: &dyn World, next: &mut Assigned) {
    let Some(data) = newest_data(app, memory).filter(|data| world.has_left(&data.node)) else {
        return;
    };
    // Without its copy, nothing else would say that the application has data.
    next.carry_over.data_at = Some(data.clone());
    let is_back = |site: &&SiteState| {
        let node = &site.target.node;
        let is_taken =
            (app.order.as_ref()).is_some_and(|one| one.other_slots.occupied.contains(node));
        site.target.is_same_place(data)
            && !(site.leaving || is_taken)
            && world.liveness(node, app.policy.detect_after) == Liveness::Alive
    };
    if next.targets().next().is_none()
        && let Some(site) = world.sites().iter().find(is_back)
    {
        next.generation = app.generation;
        assign_role(next, &site.target, CopyRole::Active, world.now());
    }
}

#[cfg(test)]
mod tests {
    use krake_model::assignment::ReportedState;
    use serde_json::json;

    use crate::testing::{Play, abandon_for, condition, node, volume, with_data};

    #[test]
    fn an_exclusive_app_with_data_waits_for_its_site_unless_it_may_start_empty() {
        for (is_declared, may_move) in [(true, false), (false, false), (true, true), (false, true)]
        {
            let mut spec = json!({"failover": {"mode": "exclusive"}});
            if is_declared {
                spec["source"] = volume();
            }
            if may_move {
                spec["migration"] = json!({"enabled": true});
            }
            let mut play = Play::with(&[20.0, 300.0], spec);
            play.settle();
            let report = play.report(1, ReportedState::Ready);
            (report.namespace, report.claims) = (Some("shop".into()), ["data".to_owned()].into());
            play.show();
            play.world.lost.insert(node(1));
            for _ in 0..3 {
                play.pass(600_000);
                play.show();
            }
            let active = &play.app.active().unwrap().target.site;
            assert_eq!(active, if may_move { "site2" } else { "site1" });
            if !may_move {
                let said = json!(play.app.status.conditions).to_string();
                assert!(
                    said.contains("--abandon-data` starts it with empty volumes"),
                    "{said}"
                );
                abandon_for(&mut play, "site2");
                for _ in 0..3 {
                    play.pass(600_000);
                    play.show();
                }
                assert_eq!(play.app.active().unwrap().target.site, "site2");
            }
        }
    }

    #[test]
    fn an_app_with_data_outlasts_its_site_until_its_user_abandons_the_data() {
        for extra in [json!({}), json!({"migration": {"enabled": false}})] {
            let mut play = with_data(extra);
            play.world.sites[0].leaving = true;
            play.pass(60_000);
            play.settle();
            assert_eq!(play.copies(), "site1:active");
            let reason = &play.app.decision.as_ref().unwrap().reason;
            assert!(reason.contains("--abandon-data"), "{reason}");
            play.world.remove(1);
            play.show();
            play.memory = crate::Memory::default();
            play.pass(600_000);
            play.show();
            assert_eq!(play.copies(), "");
            let [_, reason, message] = condition(&play.app.status, "Placed").unwrap();
            assert_eq!(reason, "WaitsForData");
            assert!(message.contains("move default/shop --to SITE --abandon-data"));
            abandon_for(&mut play, "site2");
            play.show();
            assert_eq!(play.copies(), "site2:active");
            assert!(condition(&play.app.status, "StartedWithoutData").is_some());
        }
    }

    #[test]
    fn it_returns_to_a_site_that_joins_again_and_is_full_of_its_old_copy() {
        let mut play = with_data(json!({}));
        let mut site = play.world.remove(1);
        play.show();
        assert_eq!(condition(&play.app.status, "VolumesKept"), None);
        site.target.node = node(9);
        play.world.sites.push(site);
        play.refusing.insert(node(9));
        play.show();
        assert_eq!(play.app.active().unwrap().target.node, node(9));
        play.report(9, ReportedState::Ready);
        play.show();
        assert_eq!(play.app.carry_over().unwrap().data_at, None);
        assert_eq!(condition(&play.app.status, "StartedWithoutData"), None);
    }

    #[test]
    fn an_app_that_waits_for_its_data_can_be_deleted() {
        let mut play = with_data(json!({}));
        play.world.remove(1);
        play.settle();
        play.app.deleting = true;
        play.settle();
        assert!(play.finished);
    }
}
