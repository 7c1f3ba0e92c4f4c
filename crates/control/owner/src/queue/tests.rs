use std::collections::BTreeSet;

use krake_model::assignment::ReportedState;
use krake_placement::queue::Turn;
use serde_json::json;

use super::*;
use crate::testing::{Play, condition, node};
use crate::{Next, coordinate};

/// An application with one pod of this kind, at sites with these values of carbon.
fn play(name: &str, kind: &str, carbon: &[f64]) -> Play {
    let pod = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]});
    let (version, kind) = kind.rsplit_once('/').unwrap();
    let manifest = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "main"},
        "spec": {"template": {"spec": pod}}});
    let mut play = Play::named(name, carbon, json!({"source": {"manifests": [manifest]}}));
    for site in &mut play.world.sites {
        site.kinds = BTreeSet::from([format!("{version}/{kind}")]).into();
    }
    play
}

fn fill(play: &mut Play) {
    for site in &mut play.world.sites {
        site.free = Resources::ZERO;
    }
}

fn waiting_job(carbon: &[f64]) -> Play {
    let mut play = play("job_sum", "batch/v1/Job", carbon);
    fill(&mut play);
    play
}

const fn queued(ahead: u32, prospect: Prospect, turn: Turn) -> Standing {
    Standing::Queued(Position {
        ahead,
        prospect,
        turn,
    })
}

/// Sends tickets until none is due, and stores the status. Returns them with their sites.
fn exchange(play: &mut Play, answer: impl Fn(&str) -> Standing) -> Vec<(String, Ticket)> {
    let mut sent = Vec::new();
    loop {
        play.settle();
        let (asks, next) = coordinate(&play.app, None, &mut play.memory, &play.world);
        if let (true, Next::Wait(_, status, _)) = (asks.is_empty(), next) {
            play.app.status = *status;
            return sent;
        }
        for (_, ask) in asks {
            let (Ask::Enqueue(Room { target, .. }, ticket) | Ask::Renew(target, ticket)) = ask
            else {
                panic!("{ask:?}");
            };
            let (standing, now) = (answer(&target.site), play.world.now);
            (play.memory).ticket_answered(&target, &ticket, Some(&standing), now);
            sent.push((target.site, *ticket));
        }
    }
}

fn behind(_: &str) -> Standing {
    queued(3, Prospect::Later, Turn::Behind)
}

fn call(play: &mut Play, number: u8) -> bool {
    let call = Call::Granted {
        uid: play.app.uid,
        backend: "default".to_owned(),
    };
    play.memory.called(node(number), &call, play.world.now)
}

fn message(play: &Play) -> &str {
    condition(&play.app.status, "Ready").unwrap()[2]
}

fn reserving(sent: &[(String, Ticket)]) -> Vec<&str> {
    let allowed = sent.iter().filter(|(_, ticket)| ticket.may_reserve);
    allowed.map(|(site, _)| site.as_str()).collect()
}

#[test]
fn the_best_full_sites_get_tickets_and_the_first_call_is_taken() {
    let mut play = waiting_job(&Vec::from_iter((1..=12).map(|it| f64::from(it) * 50.0)));
    play.world.sites[1].cordoned = true;
    let sent = exchange(&mut play, behind);
    let sites = BTreeSet::from_iter(
        sent.iter()
            .map(|(site, _)| site[4..].parse::<u8>().unwrap()),
    );
    assert_eq!(sites, [1, 3, 4, 5, 6, 7, 8, 9].into());
    assert_eq!(reserving(&sent), ["site1"]);
    assert_eq!(
        [4, 1, 12].map(|site| call(&mut play, site)),
        [true, false, false]
    );
    play.settle();
    assert_eq!(play.copies(), "site4:active");
    assert_eq!(play.memory.take_granted().len(), QUEUES_MAX);
}

#[test]
fn no_ticket_is_sent_without_pods() {
    let mut play = waiting_job(&[20.0]);
    exchange(&mut play, behind);
    (play.app.needs.resources, play.app.generation) = (Resources::ZERO, 2);
    assert_eq!(exchange(&mut play, behind), []);
    assert!(!call(&mut play, 1));
}

#[test]
fn a_site_with_a_ticket_is_not_asked_when_its_report_shows_capacity() {
    let mut play = waiting_job(&[20.0]);
    exchange(&mut play, behind);
    play.world.sites[0].free = play.app.needs.resources;
    play.memory.ask_again(&|_| true);
    exchange(&mut play, behind);
    assert!(play.asked.is_empty());
    play.world.boot += 1;
    assert_eq!(exchange(&mut play, behind).len(), 1, "it has restarted");
}

#[test]
fn the_position_is_shown_and_rarely_written() {
    let mut play = waiting_job(&[20.0, 300.0]);
    exchange(&mut play, behind);
    let waits = "it waits in the queues of 2 sites for capacity for 500m CPU and 0 MiB of memory";
    assert_eq!(
        message(&play),
        format!("{waits}; 3 are ahead of it at site1")
    );
    let first = |_: &str| queued(0, Prospect::Later, Turn::Head);
    for expected in ["3 are", "3 are", "3 are", "none is"] {
        play.pass(RENEW_MS);
        assert_eq!(exchange(&mut play, first).len(), 2);
        assert_eq!(
            message(&play),
            format!("{waits}; {expected} ahead of it at site1")
        );
    }
    assert!(!play.app.status.no_site_admits);
}

#[test]
fn a_job_that_no_site_could_run_says_so_at_once() {
    let mut play = waiting_job(&[20.0, 300.0]);
    assert_eq!(exchange(&mut play, |_| Standing::Never).len(), 2);
    assert!(message(&play).ends_with("no site could run it, even without its other applications"));
    assert!(play.app.status.no_site_admits);
    play.pass(RENEW_MS);
    assert_eq!(exchange(&mut play, behind), []);
}

#[test]
fn only_a_lost_service_of_its_former_size_comes_first_and_one_site_preempts_for_it() {
    for (growth, is_lost) in [(0, true), (1, false)] {
        let mut play = play("shop", "apps/v1/Deployment", &[20.0, 300.0, 400.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.show();
        fill(&mut play);
        play.world.lost.insert(node(1));
        play.app.needs.resources.cpu_millis += growth;
        play.app.outline.digest = "changed".to_owned();
        play.app.generation += 1;
        let sent = exchange(&mut play, |site| match site {
            "site3" => queued(0, Prospect::Preempt, Turn::Head),
            _ => queued(0, Prospect::Later, Turn::Head),
        });
        assert!(
            sent.iter()
                .all(|(_, ticket)| ticket.rank.is_lost == is_lost)
        );
        assert_eq!(reserving(&sent), ["site3"]);
    }
}

#[test]
fn an_application_at_a_drained_site_waits_in_the_queues_of_others() {
    let mut play = play("shop", "apps/v1/Deployment", &[20.0, 300.0]);
    play.settle();
    play.report(1, ReportedState::Ready);
    fill(&mut play);
    play.pass(0);
    assert_eq!(exchange(&mut play, behind), []);
    play.world.sites[0].draining = true;
    play.pass(0);
    assert!(!exchange(&mut play, behind)[0].1.rank.is_lost);
    assert!(call(&mut play, 2));
    play.settle();
    assert_eq!(play.copies(), "site1:outgoing site2:active");
}

#[test]
fn a_deletion_returns_the_tickets() {
    let mut play = waiting_job(&[20.0, 300.0]);
    exchange(&mut play, behind);
    assert_eq!(play.memory.take_granted(), []);
    play.app.deleting = true;
    coordinate(&play.app, None, &mut play.memory, &play.world);
    assert_eq!(play.memory.take_granted().len(), 2);
}
