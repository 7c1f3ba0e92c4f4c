//! Which applications a site promises room, and what the operator's limit holds back.

use krake_agent::reservations::UNLIMITED;
use krake_driver::Workload;
use krake_model::{Epoch, Resources};
use krake_node_catalog::records;
use krake_node_federation::rpc::{Reply, Reserve};
use krake_placement::trade::Terms;

use super::*;

fn request(number: u128, cpu_millis: u64) -> Reserve {
    Reserve {
        uid: AppUid::new(uuid::Uuid::from_u128(number)),
        app: ("default".to_owned(), format!("app-{number}")),
        backend: "default".to_owned(),
        needs: Resources {
            cpu_millis,
            ..Resources::ZERO
        },
        term: 1,
        generation: 1,
        manifests: b"[]".to_vec(),
    }
}

fn refused(reason: &str) -> Reply {
    let reason = reason.to_owned();
    Reply::Refused { reason }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_requests_at_once_do_not_get_the_same_room() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let with_room = |room| Probe {
        room,
        ..probe(&federation)
    };
    let (site, _reports) = agent(&federation, directory.path(), with_room(Some(1)), UNLIMITED);
    *site.backends()[0].inventory.lock() = Ok(Inventory::default());
    let ask = |number| site.capacity.bid(request(number, 0), Default::default());
    let (one, two) = tokio::join!(ask(1), ask(2));
    assert_eq!(one, Reply::Reserved);
    assert_eq!(two, refused("no machine has 1 CPU free"));
    // A question without a reservation has the same answer, and takes no room.
    assert_eq!(site.capacity.ask_room(request(2, 0)).await, two);
    assert_eq!(site.capacity.ask_room(request(1, 0)).await, Reply::Reserved);
    // It does not compete with itself.
    assert_eq!(ask(1).await, Reply::Reserved);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn for_a_backend_that_cannot_tell_the_sums_count() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let driver = probe(&federation);
    let (site, _reports) = agent(&federation, directory.path(), driver, UNLIMITED);
    let ask = |number, cpu| site.capacity.bid(request(number, cpu), Default::default());
    let silent = refused("its cluster does not answer: it has not been asked yet");
    assert_eq!(ask(1, 0).await, silent);
    let free = request(1, 1000).needs;
    *site.backends()[0].inventory.lock() = Ok(Inventory {
        free,
        ..Inventory::default()
    });
    assert_eq!(ask(1, 600).await, Reply::Reserved);
    let left = "not enough is free: 400m CPU, 0 MiB of memory and 0 pods are left";
    assert_eq!(ask(2, 600).await, refused(left));
    assert_eq!(ask(2, 400).await, Reply::Reserved);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_that_waits_for_its_turn_costs_the_cluster_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let driver = probe(&federation);
    let admitted = Arc::clone(&driver.admitted);
    let (site, _reports) = agent(&federation, directory.path(), driver, UNLIMITED);
    *site.backends()[0].inventory.lock() = Ok(Inventory::default());
    let voluntary = Terms {
        is_voluntary: true,
        ..Terms::default()
    };
    let ask = |number| site.capacity.bid(request(number, 0), voluntary);
    // Of those that ask at once, only three come.
    let replies = futures::future::join_all((1..=5).map(ask)).await;
    assert_eq!(replies[..3], [const { Reply::Reserved }; 3]);
    assert_eq!(replies[3..], [const { Reply::Later }; 2]);
    admitted.lock().clear();
    assert_eq!(ask(6).await, Reply::Later);
    // One that has its turn already, and one that must move, do not wait.
    assert_eq!(ask(1).await, Reply::Reserved);
    let urgent = site.capacity.bid(request(7, 0), Terms::default());
    assert_eq!(urgent.await, Reply::Reserved);
    assert_eq!(*admitted.lock(), ["app-1", "app-7"]);
    let agreed = Terms {
        is_agreed: true,
        ..voluntary
    };
    let ended = refused("the reservation has ended");
    assert_eq!(site.capacity.bid(request(8, 0), agreed).await, ended);
}

/// An application with one pod that requests so much.
fn sized(cpu: &str) -> serde_json::Value {
    let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"template": {"spec": {"containers": [container]}}}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_beyond_the_limit_is_refused_and_the_old_one_keeps_running() {
    let old = Epoch::default();
    for (cpu, state) in [
        ("3", ReportedState::Progressing),
        ("5", ReportedState::Failed),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), None).await;
        write(
            &federation,
            object(&json!({"source": {"manifests": [sized(cpu)]}})),
        )
        .await;
        obey_with(directory.path(), old, None, vec![sized("2")]);
        let driver = Probe {
            observed: Some(Observed {
                phase: Phase::Progressing,
                ..ready(old)
            }),
            ..probe(&federation)
        };
        let limit = Resources {
            cpu_millis: 4000,
            ..UNLIMITED
        };
        let (site, reports) = agent(&federation, directory.path(), driver, limit);
        site.start();
        let report = first(reports).await;
        assert_eq!(report.state, state, "{report:?}");
        assert_eq!(report.ready, 1);
        if state == ReportedState::Failed {
            let why = report.message.unwrap();
            assert!(why.contains("leaves the new one only 4000m CPU"), "{why}");
            assert_eq!(site.context.ledger.at("default").next().unwrap().epoch, old);
        }
        federation.catalog.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promise_ends_when_a_later_owner_has_placed_the_application_elsewhere() {
    for (other, is_elsewhere) in [(Some(node(9)), true), (None, false)] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), other).await;
        let (site, _reports) = agent(&federation, directory.path(), probe(&federation), UNLIMITED);
        let (catalog, key) = (&federation.catalog, records::assign_key(&app()));
        let assign = catalog.read(&key);
        let term = assign.unwrap().1.epoch().term;
        let workload = Workload::new(UID.parse().unwrap(), app(), Vec::new());
        assert_eq!(
            site.capacity.is_overtaken(&workload, term - 1),
            is_elsewhere
        );
        // This owner may be about to move it here.
        assert!(!site.capacity.is_overtaken(&workload, term));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ready_copy_keeps_its_promise_until_the_driver_knows_its_pods() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let (site, _reports) = agent(&federation, directory.path(), probe(&federation), UNLIMITED);
    let backend = &site.backends()[0];
    *backend.inventory.lock() = Ok(Inventory::default());
    let keys = [1, 2].map(|number| request(number, 0).uid);
    for number in [1, 2] {
        assert_eq!(
            site.capacity
                .bid(request(number, 0), Default::default())
                .await,
            Reply::Reserved
        );
    }
    let ready_since = |since| {
        *backend.settled.lock() = keys.map(|key| (key, since)).into();
    };
    ready_since(Instant::now());
    assert_eq!(site.capacity.counted(backend).await, [keys[0]].into());
    ready_since(Instant::now().checked_sub(Duration::from_secs(5)).unwrap());
    assert_eq!(site.capacity.counted(backend).await, keys.into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_site_says_later_except_to_a_failover() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let (site, _reports) = agent(&federation, directory.path(), probe(&federation), UNLIMITED);
    let backend = &site.backends()[0];
    *backend.inventory.lock() = Ok(Inventory::default());
    let ask = |request| site.capacity.bid(request, Terms::default());
    let all = backend.checking.available_permits() as u32;
    let checks = backend.checking.acquire_many(all).await;
    assert_eq!(ask(request(1, 0)).await, Reply::Later);
    let app = ("default".to_owned(), "shop".to_owned());
    assert_eq!(
        ask(Reserve {
            app,
            ..request(2, 0)
        })
        .await,
        Reply::Reserved
    );
    drop(checks);
    assert_eq!(ask(request(1, 0)).await, Reply::Reserved);
}
