use krake_model::application::AppPhase;
use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::several::RolloutState;
use krake_model::{ApplicationSpec, Epoch};
use krake_spec::place::Position;
use krake_spec::several::bundle_of;
use serde_json::{Value, json};

use super::*;
use crate::testing::{FakeWorld, HOLD, Play, node};
use crate::{RevisionSummary, coordinate};

/// The carbon and the country of each site.
const SITES: [(f64, &str); 4] = [(20.0, "DE"), (100.0, "DE"), (200.0, "DE"), (400.0, "FR")];

/// An application at several sites, whose sites report at once.
struct Tour {
    app: StoredApp,
    slots: Slots,
    memory: Memory,
    world: FakeWorld,
    /// The image of each bundle, and its revision.
    bundles: BTreeMap<String, (String, Arc<RevisionSummary>)>,
    index: u64,
    /// The nodes whose copies are not ready yet.
    slow: Vec<u8>,
    is_single: bool,
}

fn spec(image: &str, extra: &Value) -> Value {
    let pod = json!({"containers": [{"name": "main", "image": image}]});
    let mut spec = extra.clone();
    spec["source"] = json!({"manifests": [{"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web"}, "spec": {"replicas": 8, "template": {"spec": pod}}}]});
    spec["placement"]["weights"] = json!({"carbon": 1.0});
    spec
}

impl Tour {
    fn new(extra: &Value) -> Self {
        let Play { app, mut world, .. } = Play::new(&SITES.map(|(carbon, _)| carbon));
        for (site, (_, country)) in world.sites.iter_mut().zip(SITES) {
            site.labels.insert("country".to_owned(), country.to_owned());
            site.kinds = Arc::new(["apps/v1/Deployment".to_owned()].into());
        }
        let (slots, others) = Default::default();
        let mut tour = Self {
            app,
            slots: Slots {
                record: None,
                slots,
                newest: Default::default(),
                others,
            },
            memory: Memory::default(),
            world,
            bundles: BTreeMap::new(),
            index: 0,
            slow: Vec::new(),
            is_single: false,
        };
        tour.edit("one", extra);
        tour
    }

    fn edit(&mut self, image: &str, extra: &Value) {
        let next = Play::with(&[], spec(image, extra)).app;
        let app = &mut self.app;
        (app.needs, app.outline, app.policy) = (next.needs, next.outline, next.policy);
        app.generation += 1;
        let bundle =
            bundle_of(&serde_json::from_value::<ApplicationSpec>(spec(image, extra)).unwrap());
        let revision = Arc::new(RevisionSummary::of(&bundle, self.world.definitions()));
        self.slots.newest = Arc::clone(&revision);
        self.bundles
            .insert(revision.bundle.clone(), (image.to_owned(), revision));
    }

    fn image(&self, assign: &Assigned) -> &str {
        &self.bundles[assign.variant.as_ref().unwrap().bundle.as_ref().unwrap()].0
    }

    fn report(&mut self) {
        for (assign, epoch) in self.slots.slots.values().flat_map(|slot| &slot.assign) {
            for copy in &assign.copies {
                let is_slow = self.slow.iter().any(|slow| node(*slow) == copy.target.node);
                let state = match copy.role {
                    _ if self.world.lost.contains(&copy.target.node) => continue,
                    CopyRole::Deleting => ReportedState::Gone,
                    _ if is_slow || self.image(assign) == "bad" => ReportedState::Progressing,
                    _ => ReportedState::Ready,
                };
                let at = (copy.target.node, "default");
                let report = CopyReport::new(self.app.uid, self.app.app.clone(), at, *epoch, state);
                self.memory.report(CopyReport {
                    ready: (!is_slow).into(),
                    wanted: 1,
                    ..report
                });
            }
        }
    }

    /// Lets time pass, and coordinates until there is nothing to do.
    fn pass(&mut self, millis: i64) -> &mut Self {
        self.world.now = self.world.now.plus_millis(millis);
        self.memory.reconsider(true);
        for _ in 0..32 {
            self.report();
            let named = self.slots.bundles().into_iter();
            self.slots.others = named
                .map(|one| (one.clone(), Arc::clone(&self.bundles[&one].1)))
                .collect();
            let (asks, next) =
                coordinate(&self.app, Some(&self.slots), &mut self.memory, &self.world);
            let has_asked = !asks.is_empty();
            for (slot, ask) in asks {
                if let Ask::Reserve(room, decision) = ask {
                    self.memory
                        .answered(slot)
                        .unwrap()
                        .reserved(room.target, *decision);
                }
            }
            match next {
                Next::Wait(_, status, changed) => {
                    let is_same = changed.is_empty();
                    self.app.status = *status;
                    for (number, status) in changed {
                        self.slots.slots.get_mut(&number).unwrap().record.status = status;
                    }
                    if !has_asked && is_same {
                        return self;
                    }
                }
                Next::Commit(commit) => {
                    self.index += 1;
                    self.slots.apply(
                        &commit,
                        Epoch {
                            incarnation: 0,
                            term: 1,
                            index: self.index,
                        },
                    );
                    commit.note(&mut self.memory, self.world.now());
                }
                Next::Reunite(next, _) => {
                    (self.is_single, self.app.assign) = (true, Some((*next, Epoch::default())));
                    return self;
                }
                Next::Expire | Next::Finish(_) => panic!("it is not deleted"),
                Next::Ask(_) | Next::Explain(..) => panic!("it has several slots"),
            }
        }
        panic!("the coordinator does not come to rest");
    }

    /// Each active copy as `SITE:IMAGE`, with its share if it has one.
    fn copies(&self) -> String {
        let assigned = self.slots.slots.values().flat_map(|slot| &slot.assign);
        let copies = assigned.filter_map(|(assign, _)| {
            let site = assign
                .copy(CopyRole::Active)?
                .target
                .site
                .replace("site", "");
            let share = assign.variant.as_ref()?.shares.values().next();
            let share = share.map(|share| format!("*{share}")).unwrap_or_default();
            Some(format!("{site}:{}{share}", self.image(assign)))
        });
        Vec::from_iter(BTreeSet::from_iter(copies)).join(" ")
    }

    fn said(&self, kind: &str) -> String {
        let found = self
            .app
            .status
            .conditions
            .iter()
            .find(|one| one.kind.as_str() == kind)
            .unwrap();
        format!("{} {}: {}", found.status, found.reason, found.message)
    }
}

fn placed(placement: &Value) -> Tour {
    let mut tour = Tour::new(&json!({"placement": placement}));
    tour.pass(0);
    tour
}

#[test]
fn home_comes_first_then_the_fewest_broken_wishes_then_the_score() {
    for (placement, copies) in [
        (json!({"sites": 2}), "1:one 2:one"),
        (
            json!({"sites": 3, "spread": {"country": 2}}),
            "1:one 2:one 4:one",
        ),
        (
            json!({"sites": 2, "spread": {"country": 2}, "home": ["site3"]}),
            "3:one 4:one",
        ),
        (
            json!({"sites": 2, "spread": {"country": 2}, "home": ["country = DE"]}),
            "1:one 2:one",
        ),
        (
            json!({"sites": "all", "require": ["country = DE"]}),
            "1:one 2:one 3:one",
        ),
        (
            json!({"sites": 3, "replicas": "divide"}),
            "1:one*3 2:one*3 3:one*2",
        ),
        (
            json!({"sites": 2, "replicas": {"site3": 3, "country = FR": 1}}),
            "3:one*6 4:one*2",
        ),
    ] {
        let mut tour = placed(&placement);
        assert_eq!(tour.copies(), copies, "{placement}");
        assert!(
            tour.said("Ready").starts_with("True"),
            "{}",
            tour.said("Ready")
        );
        assert_eq!(
            tour.pass(HOLD).pass(2 * HOLD).copies(),
            copies,
            "{placement}"
        );
        let preview = preview(&tour.app, &tour.slots, &tour.world, &BTreeMap::new());
        assert!(
            preview.arrivals.is_empty() && preview.retired.is_empty(),
            "{placement}"
        );
    }
}

#[test]
fn a_preview_gives_the_last_free_site_to_a_new_slot() {
    let mut tour = Tour::new(&json!({"placement": {"sites": 3}}));
    tour.world.sites[0].cordoned = true;
    tour.pass(0).world.sites[0].cordoned = false;
    tour.edit("one", &json!({"placement": {"sites": 4}}));
    let preview = preview(&tour.app, &tour.slots, &tour.world, &BTreeMap::new());
    let chosen = preview.decisions.iter().filter(|one| one.chosen.is_some());
    assert_eq!((chosen.count(), preview.arrivals.len()), (4, 1));
}

#[test]
fn a_wish_that_cannot_be_met_is_reported_and_met_later() {
    let mut tour = Tour::new(&json!({"placement": {"sites": 2, "spread": {"country": 2}}}));
    tour.world.sites[3].free.pods = 1;
    let preview = preview(&tour.app, &tour.slots, &tour.world, &BTreeMap::new());
    assert_eq!(tour.pass(0).copies(), "1:one 2:one");
    let unmet =
        "1 of 2 values of country (site4: it has no capacity for 8 pods with 0m CPU and 0 MiB)";
    assert_eq!(
        tour.said("WishesMet"),
        format!("False WishesBroken: {unmet}")
    );
    assert_eq!(
        (preview.arrivals.len(), preview.unmet),
        (2, vec![unmet.to_owned()])
    );
    tour.world.sites[3].free.pods = 10;
    tour.pass(0).pass(HOLD).pass(HOLD).pass(HOLD);
    assert!(tour.copies().ends_with("4:one") && tour.said("WishesMet").starts_with("True"));

    let tour = placed(&json!({"sites": 6}));
    assert_eq!(tour.app.status.sites.as_deref(), Some("4/6"));
    assert!(tour.said("Ready").starts_with("True"));
    assert!(
        tour.said("WishesMet")
            .ends_with("4 of 6 sites (the federation has no other site)")
    );
}

#[test]
fn strict_wishes_let_all_slots_wait() {
    let placement = json!({"sites": 2, "spread": {"country": 2}, "strict": ["spread"]});
    let mut tour = Tour::new(&json!({"placement": placement}));
    tour.world.sites[3].cordoned = true;
    assert_eq!(tour.pass(0).copies(), "");
    assert_eq!(tour.app.status.phase, Some(AppPhase::Unplaceable));
    assert!(
        tour.said("Ready").contains("only 1 of 2 sites can start"),
        "{}",
        tour.said("Ready")
    );
    tour.world.sites[3].cordoned = false;
    assert_eq!(tour.pass(5_000).copies(), "1:one 4:one");
    tour.world.lost.insert(node(4));
    assert_eq!(tour.pass(0).copies(), "1:one 4:one");
    assert_eq!(tour.app.status.phase, Some(AppPhase::Degraded));
    assert_eq!(tour.said("Available"), "True Available: serves at site1");
}

#[test]
fn each_place_counts_its_nearest_copy() {
    let placement = json!({"sites": 2, "near": ["PT", "FI"], "require": ["latency <= 10"]});
    let mut tour = Tour::new(&json!({"placement": placement}));
    for (number, country) in (1..).zip(["DE", "PT", "PL", "FI"]) {
        tour.world
            .geography
            .positions
            .insert(node(number), Position::of_country(country).unwrap());
    }
    assert_eq!(tour.pass(0).pass(HOLD).copies(), "2:one 4:one");
}

#[test]
fn slots_follow_and_avoid_other_applications() {
    let mut tour = Tour::new(&json!({"placement": {"sites": 2, "with": ["db"], "apart": ["job"]}}));
    let at = |numbers: &[u8]| numbers.iter().copied().map(node).collect();
    tour.app.neighbours = [
        ("db".to_owned(), at(&[1, 2, 3])),
        ("job".to_owned(), at(&[1])),
    ]
    .into();
    assert_eq!(tour.pass(0).copies(), "2:one 3:one");
    tour.app.neighbours.insert("db".to_owned(), at(&[2, 4]));
    assert_eq!(tour.pass(0).copies(), "2:one 4:one");
}

#[test]
fn shares_follow_room_and_failovers_but_no_report() {
    let mut tour = Tour::new(
        &json!({"placement": {"sites": 3, "replicas": "divide", "require": ["country = DE"]}}),
    );
    tour.world.sites[2].free.pods = 1;
    assert_eq!(tour.pass(0).copies(), "1:one*4 2:one*3 3:one*1");
    tour.world.sites[2].free.pods = 10;
    assert_eq!(tour.pass(HOLD).copies(), "1:one*4 2:one*3 3:one*1");
    // It finds no site, so the others take its share, and keep it until it is ready again.
    tour.world.lost.insert(node(2));
    assert_eq!(tour.pass(0).copies(), "1:one*7 2:one*3 3:one*1");
    (tour.world.lost, tour.slow) = (BTreeSet::new(), vec![2]);
    assert!(tour.pass(0).copies().starts_with("1:one*7"));
    tour.slow.clear();
    assert_eq!(tour.pass(0).copies(), "1:one*4 2:one*3 3:one*1");
}

#[test]
fn a_revision_goes_to_one_site_and_then_in_waves_also_under_a_new_leader() {
    let mut spec = json!({"placement": {"sites": "all"}, "rollout": {"waves": ["country = FR", "country = DE"], "readyFor": "10s"}});
    let mut tour = Tour::new(&spec);
    tour.pass(0).edit("two", &spec);
    assert_eq!(tour.pass(0).pass(9_000).copies(), "1:one 2:one 3:one 4:two");
    assert_eq!(
        tour.said("Ready"),
        "False RollingOut: 1 of 4 sites have the newest revision"
    );
    spec["rollout"]["paused"] = json!(true);
    tour.edit("two", &spec);
    assert_eq!(tour.pass(60_000).copies(), "1:one 2:one 3:one 4:two");
    spec["rollout"]["paused"] = json!(false);
    tour.edit("two", &spec);
    tour.memory = Memory::default();
    assert_eq!(tour.pass(0).copies(), "1:one 2:one 3:one 4:two");
    assert_eq!(tour.pass(10_000).copies(), "1:two 2:two 3:two 4:two");
    assert!(tour.pass(10_000).app.status.rollout.is_none());
    assert_eq!(
        (
            tour.slots.bundles().len(),
            tour.said("Ready").starts_with("True")
        ),
        (1, true)
    );
}

#[test]
fn a_revision_that_is_superseded_takes_no_site_back() {
    let spec = json!({"placement": {"sites": 3}, "rollout": {"readyFor": "10s"}});
    let mut tour = Tour::new(&spec);
    tour.pass(0).edit("two", &spec);
    assert_eq!(tour.pass(0).pass(10_000).copies(), "1:two 2:two 3:one");
    tour.edit("three", &spec);
    assert_eq!(tour.pass(0).copies(), "1:three 2:two 3:one");
    assert_eq!(
        tour.pass(10_000).pass(10_000).copies(),
        "1:three 2:three 3:three"
    );
    // It has been up everywhere, so it is the one to return to.
    tour.edit("bad", &spec);
    assert_eq!(
        tour.pass(0).pass(61_000).copies(),
        "1:three 2:three 3:three"
    );
}

#[test]
fn a_pause_assigns_nothing_and_outlasts_the_loss_of_the_waiting_site() {
    let mut spec = json!({"placement": {"sites": 2}, "rollout": {"readyFor": "10s"}, "failover": {"mode": "never"}});
    let mut tour = Tour::new(&spec);
    tour.pass(0).edit("two", &spec);
    let commits = tour.pass(0).index;
    spec["rollout"]["paused"] = json!(true);
    tour.edit("two", &spec);
    assert_eq!(tour.pass(0).index, commits);
    tour.world.lost.insert(node(2));
    tour.pass(60_000).world.lost.clear();
    assert_eq!(tour.pass(0).copies(), "1:two 2:one");
}

#[test]
fn a_correction_goes_to_the_site_that_is_down() {
    let spec = json!({"placement": {"sites": 2}});
    let mut tour = placed(&spec["placement"]);
    tour.edit("bad", &spec);
    tour.slow = vec![1];
    tour.pass(0).edit("two", &spec);
    assert_eq!(tour.pass(1_000).copies(), "1:two 2:one");
}

#[test]
fn copies_that_stop_before_they_move_do_so_in_turn() {
    let spec = |sites: &str| json!({"placement": {"sites": 2, "require": [sites]}, "migration": {"strategy": "recreate"}});
    let mut tour = Tour::new(&spec("site in (site1, site2)"));
    for site in &mut tour.world.sites {
        site.labels
            .insert("site".to_owned(), site.target.site.clone());
    }
    tour.pass(0).edit("one", &spec("site in (site3, site4)"));
    tour.slow = vec![3];
    assert_eq!(tour.pass(0).copies(), "2:one 3:one");
    tour.slow.clear();
    assert_eq!(tour.pass(0).copies(), "3:one 4:one");
}

#[test]
fn a_changed_spec_moves_at_once_and_jobs_leave_a_lost_site() {
    let mut tour = placed(&json!({"sites": 2}));
    tour.edit(
        "one",
        &json!({"placement": {"sites": 2, "home": ["site3", "site4"]}}),
    );
    assert_eq!(tour.pass(0).copies(), "3:one 4:one");
    let mut tour = placed(&json!({"sites": "all"}));
    tour.world.lost.insert(node(1));
    assert_eq!(tour.pass(0).slots.record.as_ref().unwrap().jobs_at, 1);
}

#[test]
fn a_bad_revision_stays_at_one_site_and_is_tried_again_only_at_its_users_word() {
    let mut spec = json!({"placement": {"sites": 2}});
    let mut tour = placed(&spec["placement"]);
    tour.edit("bad", &spec);
    assert_eq!(tour.pass(0).pass(59_000).copies(), "1:bad 2:one");
    assert_eq!(tour.pass(2_000).copies(), "1:one 2:one");
    let why = "has failed at site1 (it was not ready within 60 s)";
    assert!(tour.said("Ready").contains(why), "{}", tour.said("Ready"));
    tour.memory = Memory::default();
    spec["placement"]["sites"] = json!(3);
    tour.edit("bad", &spec);
    assert_eq!(tour.pass(600_000).copies(), "1:one 2:one 3:one");
    assert_eq!(
        tour.app.status.rollout.as_ref().unwrap().state,
        RolloutState::RolledBack
    );
    spec["rollout"] = json!({"resumedAt": "now"});
    tour.edit("bad", &spec);
    assert_eq!(tour.pass(0).copies(), "1:bad 2:one 3:one");
    // A failover starts the good revision.
    tour.world.lost.insert(node(1));
    assert!(
        tour.pass(0).copies().ends_with("4:one"),
        "{}",
        tour.copies()
    );
}

#[test]
fn the_worst_slot_goes_when_the_others_are_ready_and_keeps_its_volumes() {
    let mut tour = placed(&json!({"sites": 3, "spread": {"country": 2}}));
    tour.edit(
        "one",
        &json!({"placement": {"sites": 2, "spread": {"country": 2}}}),
    );
    tour.slow = vec![4];
    assert_eq!(tour.pass(0).copies(), "1:one 2:one 4:one");
    tour.slow.clear();
    assert_eq!(tour.pass(0).copies(), "1:one 4:one");
    tour.world.lost.insert(node(1));
    tour.edit("one", &json!({"placement": {"home": ["site4"]}}));
    assert!(tour.pass(0).is_single);
    let last = tour.app.assigned().unwrap();
    assert_eq!(last.copy(CopyRole::Active).unwrap().target.site, "site4");
    assert_eq!(
        (&last.carry_over.retired, &last.variant),
        (&[node(1)].into(), &None)
    );
}
