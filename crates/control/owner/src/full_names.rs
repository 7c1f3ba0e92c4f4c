//! Keeps new copies away from sites at which the full names in their manifests would not resolve.

use krake_model::DecisionRecord;
use krake_placement::appraisal::{Entry, appraise};
use krake_placement::decide::{Problem, SiteState};

use crate::StoredApp;

/// A namespace in the application's full names that does not have its real name at a site.
fn unresolved<'a>(app: &'a StoredApp, site: &SiteState) -> Option<&'a String> {
    let mut named = app.outline.named_namespaces.iter();
    // Any other name may be that of the site's own software.
    let is_ours = |name: &String| *name == app.app.namespace || app.callees.contains(name);
    named.find(|name| is_ours(name) && !site.real_names.has(name))
}

fn why(namespace: &str) -> String {
    format!(
        "full names such as SERVICE.{namespace}.svc do not resolve there, because the namespace `{namespace}` does not have its real name"
    )
}

/// Excludes those sites, if the application can run at another one. The site where it runs is never
/// excluded, so nothing moves because of its names.
pub(crate) fn restrict(app: &StoredApp, problem: &mut Problem) {
    let resolves = |site: &SiteState| unresolved(app, site).is_none();
    if problem.sites.iter().all(resolves) {
        return;
    }
    let mut appraised = appraise(problem).into_iter();
    if !appraised.any(|one| one.entry == Entry::Open && resolves(one.site)) {
        return;
    }
    for site in &mut problem.sites {
        if problem.current.as_ref() != Some(&site.target) {
            let refusal = unresolved(app, site).map(|namespace| why(namespace));
            site.refusals.extend(refusal);
        }
    }
}

/// Adds to the reason of a decision that the names do not resolve at the chosen site.
pub fn explain(app: &StoredApp, problem: &Problem, record: &mut DecisionRecord) {
    let mut sites = problem.sites.iter();
    let chosen = sites.find(|site| record.chosen.as_ref() == Some(&site.target));
    if let Some(namespace) = chosen.and_then(|site| unresolved(app, site)) {
        record.reason = format!("{}; {}", record.reason, why(namespace));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krake_model::assignment::ReportedState;
    use krake_model::real_names::RealNames;

    use crate::testing::{HOLD, Play, node};

    /// An application with full names. The first site is the best, and the last one the worst.
    fn play(with_real_names: &[usize]) -> Play {
        let mut play = Play::new(&[20.0, 300.0, 500.0]);
        let namespace = play.app.app.namespace.clone();
        play.app.outline.named_namespaces = [namespace, "monitoring".to_owned()].into();
        for at in with_real_names {
            give_real_names(&mut play, *at);
        }
        play
    }

    fn give_real_names(play: &mut Play, at: usize) {
        let names = RealNames::all_but(["monitoring".to_owned()]);
        play.world.sites[at].real_names = Arc::new(names);
    }

    fn later(play: &mut Play) -> String {
        for _ in 0..3 {
            play.pass(HOLD);
            play.settle();
        }
        play.copies()
    }

    #[test]
    fn a_new_copy_goes_where_its_names_resolve_and_stays_there() {
        let mut play = play(&[2]);
        play.settle();
        play.report(3, ReportedState::Ready);
        assert_eq!(later(&mut play), "site3:active");
        let best = &play.app.decision.as_ref().unwrap().candidates[1];
        assert!(best.rejections[0].message.starts_with("full names"));
    }

    #[test]
    fn it_goes_to_the_best_site_if_none_of_those_takes_it() {
        let mut play = play(&[2]);
        play.refusing.insert(node(3));
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        let reason = play.app.decision.unwrap().reason;
        assert!(reason.contains("do not resolve there"), "{reason}");
    }

    #[test]
    fn nothing_moves_or_stays_because_of_names_that_resolve_nowhere_or_elsewhere() {
        let mut play = play(&[]);
        play.settle();
        play.report(1, ReportedState::Ready);
        give_real_names(&mut play, 2);
        assert_eq!(later(&mut play), "site1:active");
        play.world.sites[2].real_names = Arc::default();
        let metrics = &mut play.world.sites[0].metrics;
        metrics.insert("carbon".to_owned(), 900.0);
        assert_eq!(later(&mut play), "site1:outgoing site2:active");
    }
}
