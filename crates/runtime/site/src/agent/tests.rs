//! An agent after a restart, with a backend that only reports when something is applied and what it
//! has.

mod backend;
mod capacity;
mod probes;

use std::path::Path;
use std::time::Duration;

use krake_consensus::{Backup, Expect, Operation};
use krake_driver::{Code, Observed, Phase};
use krake_fixtures::{LIMIT, NOON, found, node, open};
use krake_model::application::{Assignment, CopyRole};
use krake_model::decision::Target;
use krake_model::{Epoch, NodeId};
use krake_node_catalog::catalog::{Catalog, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, Assigned, AssignedCopy, ReportedState};
use krake_node_federation::datadir::DataDir;
use krake_node_federation::membership::{catalog_path, owner_of};
use serde_json::{Value, json};

use super::*;

const UID: &str = "00000000-0000-0000-0000-000000000007";

/// A backend that reports how much of the application's group is known whenever the application is
/// applied.
struct Probe {
    catalog: Catalog,
    known: mpsc::Sender<u64>,
    /// The identity of the cluster. `None`: it does not answer.
    identity: Option<&'static str>,
    /// The state of the application there.
    observed: Option<Observed>,
    /// The error of every apply.
    refusal: Option<Code>,
    /// The applications that it was asked to admit.
    admitted: Arc<Mutex<Vec<String>>>,
    /// The components of each apply.
    applied: Arc<Mutex<Vec<Vec<Value>>>>,
    /// For how many applications it has room, if it can tell.
    room: Option<usize>,
    health: Health,
    deletion: krake_driver::Deletion,
}

/// What becomes of the question whether a backend answers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Answers,
    /// Its connections have broken, and new ones are refused.
    Dead,
    Hangs,
}

/// A backend that accepts the application, and never has any of it.
fn probe(federation: &Federation) -> Probe {
    Probe {
        catalog: federation.catalog.clone(),
        known: mpsc::channel(1).0,
        identity: Some("north"),
        observed: None,
        refusal: None,
        admitted: Arc::default(),
        applied: Arc::default(),
        room: None,
        health: Health::Answers,
        deletion: krake_driver::Deletion::Gone,
    }
}

fn known(catalog: &Catalog) -> u64 {
    catalog.staleness(catalog.group_of(&app())).index
}

fn app() -> AppKey {
    AppKey::new("default", "shop")
}

/// A federation of one site, with an application that is assigned to it or to `other`.
async fn assigned(directory: &Path, other: Option<NodeId>) -> Federation {
    found(directory).await;
    let federation = open(directory, 2).await;
    let target = Target {
        node: other.unwrap_or(federation.own),
        site: "oslo".to_owned(),
        backend: "default".to_owned(),
    };
    let copy = AssignedCopy {
        target,
        role: CopyRole::Active,
        since: NOON,
    };
    let assign = Assigned {
        copies: vec![copy],
        ..Assigned::empty(UID.parse().unwrap(), app(), 1)
    };
    let written = [
        object(&json!({"source": {"manifests": []}})),
        records::assign_key(&app()).put(&assign, Expect::Any),
        // A second write, so that the commit of the first one is on disk.
        put("kv/default/shop", records::write(&json!(1)), Expect::Any),
    ];
    for operation in written {
        write(&federation, operation).await;
    }
    federation
}

/// The application with this spec.
fn object(spec: &serde_json::Value) -> Operation {
    let object = json!({"metadata": {"uid": UID, "generation": 1}, "spec": spec});
    let key = records::object_key("applications", "default", "shop");
    put(key, records::write(&object), Expect::Any)
}

async fn write(federation: &Federation, operation: Operation) {
    let group = federation.catalog.group_of(&app());
    let command = vec![operation];
    let catalog = &federation.catalog;
    catalog.propose(group, command).await.unwrap();
}

/// Starts an agent. Returns its reports to the application's owner.
fn start(federation: &Federation, directory: &Path, driver: Probe) -> mpsc::Receiver<CopyReport> {
    let (agent, reports) = agent(federation, directory, driver, Resources::ZERO);
    agent.start();
    reports
}

fn agent(
    federation: &Federation,
    directory: &Path,
    driver: Probe,
    limit: Resources,
) -> (Agent, mpsc::Receiver<CopyReport>) {
    let backend = SiteBackend::new("default".to_owned(), Arc::new(driver), Default::default());
    let (owner, reports) = mpsc::channel(100);
    let agent = Agent::new(
        federation.clone(),
        &[1; 32],
        vec![Arc::new(backend)],
        Ledger::open(&directory.join("site.redb")).unwrap(),
        limit,
        &krake_config::Config::default(),
        owner,
    );
    (agent, reports)
}

/// Starts an agent. Returns how much of the group was known when it first applied the application.
async fn known_at_apply(federation: &Federation, directory: &Path) -> u64 {
    let (sender, mut receiver) = mpsc::channel(1);
    let probe = Probe {
        known: sender,
        ..probe(federation)
    };
    let _reports = start(federation, directory, probe);
    receiver.recv().await.unwrap()
}

async fn first(mut reports: mpsc::Receiver<CopyReport>) -> CopyReport {
    let report = tokio::time::timeout(LIMIT, reports.recv()).await;
    report.unwrap().unwrap()
}

/// Restores the catalog from its own files.
fn restore(directory: &Path) {
    let data = DataDir::open_existing(directory).unwrap();
    let (_, genesis) = data.require_membership().unwrap();
    let own = data.identity(rand::random).unwrap().node();
    let owner = owner_of(&genesis, own).unwrap();
    let catalog = catalog_path(&data);
    let before = data.path().join("before");
    std::fs::rename(&catalog, &before).unwrap();
    let backup = Backup::of_files(&before, owner, now()).unwrap();
    backup.restore(&catalog, owner, 1, 0, now()).unwrap();
}

/// The application, ready since an assignment of this epoch.
fn ready(epoch: Epoch) -> Observed {
    Observed {
        phase: Phase::Ready,
        ready: 1,
        wanted: 1,
        ..Observed::new(UID.parse().unwrap(), app(), epoch)
    }
}

/// Makes the site's ledger have an assignment of this epoch, in this cluster.
fn obey(directory: &Path, epoch: Epoch, cluster: Option<&str>) {
    obey_with(directory, epoch, cluster, Vec::new());
}

fn obey_with(
    directory: &Path,
    epoch: Epoch,
    cluster: Option<&str>,
    manifests: Vec<serde_json::Value>,
) {
    let ledger = Ledger::open(&directory.join("site.redb")).unwrap();
    let assignment = Assignment {
        uid: UID.parse().unwrap(),
        app: app(),
        backend: "default".to_owned(),
        cluster: cluster.map(str::to_owned),
        epoch,
        delete: false,
        generation: 1,
        manifests,
    };
    ledger.offer(&assignment).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_that_was_away_hears_what_is_newest_before_it_applies() {
    let directory = tempfile::tempdir().unwrap();
    let before = assigned(directory.path(), None).await.catalog;
    before.stop().await;
    let federation = open(directory.path(), 3).await;
    let key = records::assign_key(&app());
    let old = federation.catalog.read(&key);
    assert!(
        old.is_some(),
        "it knows nothing that it could apply at once"
    );
    // A new leader begins its term with an entry.
    let then = known_at_apply(&federation, directory.path()).await;
    assert!(then > known(&before), "{then}");
    federation.catalog.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_report_can_wait_for_the_answer_of_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let driver = probe(&federation);
    let (agent, _reports) = agent(&federation, directory.path(), driver, Resources::ZERO);
    let has_answered = || agent.backends()[0].inventory.lock().is_ok();
    // It has not been asked, and nothing waits forever.
    agent.capacity.has_asked(Duration::from_millis(10)).await;
    assert!(!has_answered());
    agent.start();
    agent.capacity.has_asked(LIMIT).await;
    assert!(has_answered());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_contact_a_site_goes_on_with_what_it_knows() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    federation.catalog.stop().await;
    let then = known_at_apply(&federation, directory.path()).await;
    assert_eq!(then, known(&federation.catalog));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_came_here_after_the_backup_runs_on_and_its_owner_hears_of_it() {
    let directory = tempfile::tempdir().unwrap();
    let before = assigned(directory.path(), Some(node(9))).await.catalog;
    before.stop().await;
    restore(directory.path());
    let epoch = Epoch {
        incarnation: 0,
        term: 9,
        index: 9,
    };
    obey(directory.path(), epoch, None);
    let federation = open(directory.path(), 3).await;
    let catalog = &federation.catalog;
    let group = federation.catalog.group_of(&app());
    catalog.catch_up(&[group]).await.unwrap();
    let probe = Probe {
        observed: Some(ready(epoch)),
        ..probe(&federation)
    };
    let reports = start(&federation, directory.path(), probe);
    let told = first(reports).await;
    // If the agent had removed it, the report would say that it is gone.
    assert_eq!((told.state, told.epoch), (ReportedState::Ready, epoch));
    catalog.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_removal_of_an_unassigned_copy_outdates_no_later_report() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), Some(node(9))).await;
    let epoch = Epoch {
        term: 1,
        ..Epoch::default()
    };
    obey(directory.path(), epoch, None);
    let probe = Probe {
        deletion: krake_driver::Deletion::InProgress(vec!["Pod `a`".to_owned()]),
        ..probe(&federation)
    };
    let told = first(start(&federation, directory.path(), probe)).await;
    assert_eq!((told.state, told.epoch), (ReportedState::Deleting, epoch));
    federation.catalog.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_stays_when_its_assignment_cannot_be_read() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let (catalog, key) = (&federation.catalog, records::assign_key(&app()));
    let key = key.view::<Value>();
    let (mut newer, entry) = catalog.read(&key).unwrap();
    obey(directory.path(), entry.epoch(), None);
    newer["copies"][0]["role"] = "standby".into();
    write(&federation, key.put(&newer, Expect::Any)).await;
    let probe = Probe {
        observed: Some(ready(entry.epoch())),
        ..probe(&federation)
    };
    let told = first(start(&federation, directory.path(), probe)).await;
    // If the agent had removed it, the report would say that it is gone.
    assert_eq!(told.state, ReportedState::Ready);
    catalog.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_assignment_that_is_older_than_what_was_obeyed_is_refused_with_a_word() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let epoch = Epoch {
        incarnation: 8,
        term: 1,
        index: 1,
    };
    obey(directory.path(), epoch, None);
    let reports = start(&federation, directory.path(), probe(&federation));
    let told = first(reports).await;
    assert_eq!(told.state, ReportedState::Failed);
    let why = told.message.unwrap();
    assert!(why.contains("has obeyed assignment 8.1.1"), "{why}");
    federation.catalog.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_cluster_refuses_may_go_elsewhere_and_what_is_wrong_stays() {
    for (code, elsewhere) in [
        (Code::Forbidden, true),
        (Code::Conflict, false),
        (Code::Invalid, false),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), None).await;
        let probe = Probe {
            refusal: Some(code),
            ..probe(&federation)
        };
        let told = first(start(&federation, directory.path(), probe)).await;
        let said = (told.state, told.retry_elsewhere);
        assert_eq!(said, (ReportedState::Failed, elsewhere), "{code:?}");
        federation.catalog.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_version_says_whether_the_old_one_keeps_running() {
    for has_run in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), None).await;
        let probe = Probe {
            refusal: Some(Code::Forbidden),
            observed: has_run.then(|| ready(Epoch::default())),
            ..probe(&federation)
        };
        let told = first(start(&federation, directory.path(), probe)).await;
        assert_eq!(told.state, ReportedState::Failed);
        let message = told.message.unwrap();
        let says = message.ends_with("; what was applied before keeps running");
        assert_eq!(says, has_run, "{message}");
        federation.catalog.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spec_that_a_site_cannot_read_runs_on_where_it_ran_and_is_refused_where_it_is_new() {
    for (has_run, is_there) in [(true, true), (false, true), (false, false)] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), None).await;
        let spec = json!({"source": {"manifests": []}, "hooks": []});
        write(&federation, object(&spec)).await;
        if has_run {
            obey(directory.path(), Epoch::default(), None);
        }
        let (sender, mut applied) = mpsc::channel(1);
        let probe = Probe {
            known: sender,
            observed: is_there.then(|| ready(Epoch::default())),
            ..probe(&federation)
        };
        let reports = start(&federation, directory.path(), probe);
        if has_run {
            let begun = tokio::time::timeout(LIMIT, applied.recv()).await;
            assert!(begun.unwrap().is_some());
        } else {
            let told = first(reports).await;
            assert_eq!(told.state, ReportedState::Failed);
            assert_eq!(told.retry_elsewhere, !is_there);
            let why = told.message.unwrap();
            assert!(why.starts_with("spec.hooks is not valid"), "{why}");
            assert!(applied.try_recv().is_err());
        }
        federation.catalog.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_waits_for_its_site_does_not_begin_in_another_cluster() {
    let [settings, data] = ["ConfigMap", "PersistentVolumeClaim"]
        .map(|kind| json!([{"apiVersion": "v1", "kind": kind, "metadata": {"name": "shop"}}]));
    for (manifests, failover, cluster, waits) in [
        (&data, json!({}), Some("south"), true),
        (&data, json!({}), Some("north"), false),
        // An older version has not noted the cluster.
        (&data, json!({}), None, false),
        (&data, json!({"mode": "prompt"}), Some("south"), false),
        (&settings, json!({}), Some("south"), false),
        (&settings, json!({"mode": "never"}), Some("south"), true),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), None).await;
        let spec = json!({"source": {"manifests": manifests}, "failover": failover});
        write(&federation, object(&spec)).await;
        obey(directory.path(), Epoch::default(), cluster);
        let (sender, mut applied) = mpsc::channel(1);
        let probe = Probe {
            known: sender,
            ..probe(&federation)
        };
        let reports = start(&federation, directory.path(), probe);
        if waits {
            let told = first(reports).await;
            let said = (told.state, told.waits);
            assert_eq!(said, (ReportedState::Failed, true), "{spec}");
            let why = told.message.unwrap();
            assert!(why.contains("`default` is another cluster now"), "{why}");
            assert!(applied.try_recv().is_err(), "{spec}");
        } else {
            let begun = tokio::time::timeout(LIMIT, applied.recv()).await;
            assert!(begun.unwrap().is_some(), "{spec}");
        }
        federation.catalog.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_waits_for_its_cluster_does_so_until_it_is_known_which_one_its_site_has() {
    for (mode, cluster, waits) in [
        ("never", Some("south"), true),
        // It has not come up in any cluster.
        ("never", None, false),
        ("prompt", Some("south"), false),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), None).await;
        let spec = json!({"source": {"manifests": []}, "failover": {"mode": mode}});
        write(&federation, object(&spec)).await;
        obey(directory.path(), Epoch::default(), cluster);
        let silent = Probe {
            identity: None,
            ..probe(&federation)
        };
        let told = first(start(&federation, directory.path(), silent)).await;
        let said = (told.state, told.waits);
        assert_eq!(
            said,
            (ReportedState::Progressing, waits),
            "{mode} {cluster:?}"
        );
        federation.catalog.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_never_came_up_in_a_cluster_does_not_wait_for_it() {
    for (looks, ready_pods, has_data, cluster) in [
        (2, 0, false, None),
        (2, 1, false, Some("north")),
        // Before the first apply, the driver does not know whether it has data.
        (1, 0, true, None),
        (2, 0, true, Some("north")),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), None).await;
        let spec = json!({"source": {"manifests": []}, "failover": {"mode": "never"}});
        write(&federation, object(&spec)).await;
        let observed = Observed {
            ready: ready_pods,
            has_data,
            ..ready(Epoch::default())
        };
        let probe = Probe {
            observed: Some(observed),
            ..probe(&federation)
        };
        let (agent, _reports) = agent(&federation, directory.path(), probe, Resources::ZERO);
        for _ in 0..looks {
            agent.copies.sync(&app()).await;
        }
        let noted = agent.context.ledger.get(&UID.parse().unwrap()).unwrap();
        let case = (looks, ready_pods, has_data);
        assert_eq!(noted.cluster.as_deref(), cluster, "{case:?}");
        federation.catalog.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_copy_starts_once_with_the_pods_that_ran_at_the_old_site() {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {}});
    let spec = json!({"source": {"manifests": [web]}});
    write(&federation, object(&spec)).await;
    let (catalog, key) = (&federation.catalog, records::assign_key(&app()));
    let stored = catalog.read(&key);
    let (mut assign, _) = stored.unwrap();
    assign.replicas = BTreeMap::from([("Deployment/web".to_owned(), 8)]);
    let moved = key.put(&assign, Expect::Any);
    write(&federation, moved).await;
    let probe = probe(&federation);
    let applied = Arc::clone(&probe.applied);
    let (agent, _reports) = agent(&federation, directory.path(), probe, Resources::ZERO);
    for _ in 0..2 {
        agent.copies.sync(&app()).await;
    }
    let replicas = |components: &Vec<Value>| components[0]["spec"]["replicas"].clone();
    let replicas: Vec<Value> = applied.lock().iter().map(replicas).collect();
    assert_eq!(replicas, [json!(8), Value::Null]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_removed_in_another_cluster_than_it_is_in_is_told() {
    for (cluster, is_left) in [("south", true), ("north", false)] {
        let directory = tempfile::tempdir().unwrap();
        let federation = assigned(directory.path(), Some(node(9))).await;
        obey(directory.path(), Epoch::default(), Some(cluster));
        let (agent, reports) = agent(
            &federation,
            directory.path(),
            probe(&federation),
            Resources::ZERO,
        );
        agent.start();
        assert_eq!(first(reports).await.state, ReportedState::Gone);
        let told = agent.copies.unknown.lock().len();
        assert_eq!(told, usize::from(is_left), "{cluster}");
        federation.catalog.stop().await;
    }
}
