//! The contract that every driver has to keep, in words that fit every kind of backend.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use async_trait::async_trait;
use krake_driver::{
    Backend, BackendError, Code, Deletion, Observed, Phase, VolumeChange, Workload,
};
use krake_model::volume::{Keeping, KeptReason};
use krake_model::{AppKey, AppUid, Epoch, Timestamp};
use serde_json::{Value, json};

/// Time limit for a backend to reach a state.
const LIMIT: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(100);

/// A backend under test, and an operator's hand on it.
#[async_trait]
pub trait Bench: Send + Sync {
    /// A new driver for the same site, as after a restart of its node. With `is_down`, one whose
    /// backend refuses connections or answers every list with an error.
    async fn driver(&self, is_down: bool) -> Result<Arc<dyn Backend>>;

    /// The manifests of an application `name` without data, with one instance of `cpu` CPUs.
    fn manifests(&self, name: &str, cpu: u64) -> Vec<Value> {
        vec![machine(name, cpu, false)]
    }

    /// The ids of everything that the site's drivers have made at the backend, read without them.
    /// Namespaces that wait to be removed do not count.
    async fn leftovers(&self) -> Result<Vec<String>>;

    /// Removes the instances of an application behind the driver's back.
    async fn remove_by_hand(&self, name: &str) -> Result<()>;

    /// Powers the machines of an application off behind the driver's back. Only [`machines`] needs
    /// it.
    async fn power_off_by_hand(&self, name: &str) -> Result<()> {
        bail!("{name} is no machine")
    }
}

/// A small `VirtualMachine` of the image `debian-12`.
pub fn machine(name: &str, cpu: u64, keep: bool) -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": name},
        "spec": {"cpu": cpu, "memory": "512Mi", "disk": {"size": "1Gi", "keep": keep}, "image": "debian-12",
            "userData": "#cloud-config\n", "ports": [5432]}})
}

fn epoch(index: u64) -> Epoch {
    Epoch {
        index,
        ..Epoch::default()
    }
}

/// A new application of the namespace `default` at its first epoch.
pub fn workload(name: &str, components: Vec<Value>) -> Workload {
    Workload {
        uid: AppUid::new(uuid::Uuid::new_v4()),
        app: AppKey::new("default", name),
        epoch: epoch(1),
        components,
        exclusive: None,
        has_started: false,
    }
}

/// Repeats a call while it fails for a temporary reason, or gives nothing.
async fn until<T>(
    what: &str,
    mut call: impl AsyncFnMut() -> Result<Option<T>, BackendError>,
) -> Result<T> {
    let (begun, mut last) = (tokio::time::Instant::now(), None);
    while begun.elapsed() < LIMIT {
        match call().await {
            Ok(Some(found)) => return Ok(found),
            Err(error) if !error.code.is_temporary() => return Err(error).context(what.to_owned()),
            other => last = other.err(),
        }
        tokio::time::sleep(LOOK).await;
    }
    bail!("{what}: not within {LIMIT:?}; last error: {last:?}")
}

/// Does what a site's agent does until the copy is in a state.
///
/// # Errors
/// When an apply is refused, or the state does not come.
pub async fn drive(
    driver: &dyn Backend,
    workload: &Workload,
    what: &str,
    holds: impl Fn(&Observed) -> bool,
) -> Result<Observed> {
    let mut last = None;
    let driven = until(what, async || {
        last = driver.observe_one(workload.uid).await?;
        match &last {
            Some(seen) if seen.epoch == workload.epoch && !seen.continues && !seen.drifted => {
                Ok(last.clone().filter(&holds))
            }
            _ => driver.apply(workload).await.map(|()| None),
        }
    });
    driven.await.with_context(|| format!("last seen: {last:?}"))
}

/// Applies a workload until it is ready.
///
/// # Errors
/// Those of [`drive`].
pub async fn ready(driver: &dyn Backend, workload: &Workload) -> Result<Observed> {
    until("the apply", async || driver.apply(workload).await.map(Some)).await?;
    drive(driver, workload, "it is ready", |seen| {
        seen.phase == Phase::Ready
    })
    .await
}

/// Deletes a workload until it is gone.
///
/// # Errors
/// When that is refused, or takes too long.
pub async fn delete(driver: &dyn Backend, workload: &Workload) -> Result<()> {
    until("it is gone", async || {
        Ok((driver.delete(workload.uid, workload.epoch).await? == Deletion::Gone).then_some(()))
    })
    .await
}

async fn instances(driver: &dyn Backend) -> Result<Vec<Value>> {
    let all = driver.list_instances(Some("default"), None).await?;
    Ok(all
        .into_iter()
        .map(|mut one| one.pod["metadata"]["uid"].take())
        .collect())
}

async fn nothing_is_left(bench: &dyn Bench) -> Result<()> {
    let left = bench.leftovers().await?;
    ensure!(left.is_empty(), "left behind: {left:?}");
    Ok(())
}

fn has_code<T: std::fmt::Debug>(result: Result<T, BackendError>, code: Code) -> Result<()> {
    ensure!(
        result.as_ref().is_err_and(|error| error.code == code),
        "expected {code:?}, got {result:?}"
    );
    Ok(())
}

async fn life_of_a_copy(bench: &dyn Bench) -> Result<()> {
    let (driver, mut app) = (
        bench.driver(false).await?,
        workload("one", bench.manifests("one", 1)),
    );
    driver.admit(&app).await?;
    driver.check_capacity(&app, &[]).await?;
    ready(&*driver, &app).await?;
    let first = instances(&*driver).await?;
    ensure!(first.len() == 1, "instances: {first:?}");

    let (driver, older) = (bench.driver(false).await?, app.clone());
    ready(&*driver, &app).await.context("applied twice")?;
    app.epoch = epoch(2);
    ready(&*driver, &app).await.context("a newer epoch")?;
    ensure!(
        instances(&*driver).await? == first,
        "an equal version has replaced its instance"
    );
    let driver = bench.driver(false).await?;
    has_code(driver.apply(&older).await, Code::Outdated)?;
    has_code(driver.delete(older.uid, older.epoch).await, Code::Outdated)?;

    let down = bench.driver(true).await?;
    ensure!(
        down.inventory().await.is_err() && !down.ping().await,
        "a backend that is down answers"
    );
    ensure!(
        down.observe().await.is_err() && down.observe_one(app.uid).await.is_err(),
        "a backend that is down looks empty"
    );
    ensure!(down.kept_volumes().await.is_err() && down.delete(app.uid, app.epoch).await.is_err());

    ready(&*driver, &app).await?;
    bench.remove_by_hand("one").await?;
    until("the removal is noticed", async || {
        Ok(driver
            .observe_one(app.uid)
            .await?
            .filter(|seen| seen.drifted || seen.continues))
    })
    .await?;
    drive(&*driver, &app, "it is repaired", |seen| {
        seen.phase == Phase::Ready
    })
    .await?;
    ensure!(
        instances(&*driver)
            .await?
            .iter()
            .any(|one| !first.contains(one)),
        "it was not repaired"
    );

    delete(&*driver, &app).await?;
    ensure!(
        driver.delete(app.uid, app.epoch).await? == Deletion::Gone
            && driver.observe().await?.is_empty()
    );
    nothing_is_left(bench).await
}

async fn no_room(bench: &dyn Bench) -> Result<()> {
    let driver = bench.driver(false).await?;
    let app = workload("huge", bench.manifests("huge", 1000));
    let asked = async {
        driver.admit(&app).await?;
        driver.check_capacity(&app, &[]).await
    };
    has_code(asked.await, Code::NoCapacity)
}

/// Ends a first apply later and later, until it has had time to return.
async fn crashes(bench: &dyn Bench) -> Result<()> {
    let mut apps = Vec::new();
    for millis in (0..14).map(|round| 2_u64 << round) {
        let (driver, app) = (
            bench.driver(false).await?,
            workload("cut", bench.manifests("cut", 1)),
        );
        driver.inventory().await?;
        let has_returned = tokio::time::timeout(Duration::from_millis(millis), driver.apply(&app))
            .await
            .is_ok();
        drop(driver);
        // A request that was on its way may arrive later, and the node finds its effect by itself.
        let restarted = bench.driver(false).await?;
        restarted.adopt(&app).await?;
        // A slow backend may finish such a request only in a later round.
        apps.push(app);
        let begun = tokio::time::Instant::now();
        loop {
            for app in &apps {
                delete(&*restarted, app).await?;
            }
            match nothing_is_left(bench).await {
                Err(error) if begun.elapsed() > LIMIT => {
                    return Err(error.context(format!("ended after {millis} ms")));
                }
                Err(_) => tokio::time::sleep(LOOK).await,
                Ok(()) => break,
            }
        }
        if has_returned {
            return Ok(());
        }
    }
    bail!("the apply never returned")
}

/// Runs the cases for every backend.
///
/// # Errors
/// The first case that fails.
pub async fn all(bench: &dyn Bench) -> Result<()> {
    no_room(bench).await.context("no room")?;
    life_of_a_copy(bench).await.context("the life of a copy")?;
    crashes(bench).await.context("crashes")
}

async fn id_of(driver: &dyn Backend, machine: &str) -> Result<Option<Value>> {
    let found = driver.list_instances(None, Some(machine)).await?.pop();
    Ok(found.map(|mut one| one.pod["metadata"]["uid"].take()))
}

/// Runs the cases about the data of machines, for drivers that are built on `krake_machines`.
///
/// # Errors
/// The first case that fails.
pub async fn machines(bench: &dyn Bench) -> Result<()> {
    let driver = &*bench.driver(false).await?;
    let mut app = workload(
        "db",
        vec![machine("db", 1, true), machine("cache", 1, false)],
    );
    ensure!(ready(driver, &app).await?.has_data);
    let id = async |name: &str| id_of(driver, name).await;
    let (db, cache) = (id("db-0").await?, id("cache-0").await?);
    ensure!(driver.wiring().await?.endpoints[&(app.uid, "db".to_owned(), 5432)].len() == 1);

    let mut next = Workload {
        epoch: epoch(2),
        has_started: true,
        ..app.clone()
    };
    next.components[0]["spec"]["userData"] = "#cloud-config\nhostname: other\n".into();
    has_code(driver.apply(&next).await, Code::Invalid)?;
    app.components[1]["spec"]["userData"] = next.components[0]["spec"]["userData"].clone();
    app.components[0]["spec"]["ports"] = json!([5432, 22]);
    app = Workload {
        components: app.components,
        ..next
    };
    ready(driver, &app).await.context("a new version")?;
    until("the machine without data is replaced", async || {
        Ok(id("cache-0")
            .await
            .ok()
            .flatten()
            .filter(|new| Some(new) != cache.as_ref()))
    })
    .await?;
    ready(driver, &app).await?;

    bench.power_off_by_hand("db").await?;
    until("the stop is noticed", async || {
        Ok(driver
            .observe_one(app.uid)
            .await?
            .filter(|seen| seen.drifted))
    })
    .await?;
    ready(driver, &app)
        .await
        .context("a stopped machine is started")?;
    kept_machines(bench, driver, app, db).await
}

/// The change that keeps the only claim of an application.
///
/// # Errors
/// When it has none, or several.
pub async fn keep_claim(
    driver: &dyn Backend,
    app: &Workload,
    reason: KeptReason,
) -> Result<VolumeChange> {
    let [claim] = &driver.claims(app.uid).await?[..] else {
        bail!("it has not one claim")
    };
    let keeping = Keeping {
        app: app.app.clone(),
        uid: app.uid,
        epoch: app.epoch,
        claim: claim.name.clone(),
        source: claim.source.clone(),
        reason,
        since: Timestamp::default(),
        until: None,
    };
    Ok(VolumeChange::Keep(claim.location.clone(), keeping))
}

/// Keeps the machine with the id `db`, uses it again, and loses it.
async fn kept_machines(
    bench: &dyn Bench,
    driver: &dyn Backend,
    app: Workload,
    db: Option<Value>,
) -> Result<()> {
    let id = async |name: &str| id_of(driver, name).await;
    let removal = keep_claim(driver, &app, KeptReason::Removed).await?;
    has_code(driver.change_volume(&removal).await, Code::Invalid)?;
    let keeping = keep_claim(driver, &app, KeptReason::Moved).await?;
    let change = async |change: VolumeChange| {
        until("a volume changes", async || {
            driver.change_volume(&change).await.map(Some)
        })
        .await
    };
    let keep = async |app: &Workload| {
        change(keeping.clone()).await?;
        delete(driver, app).await?;
        ensure!(driver.observe().await?.is_empty() && driver.wiring().await?.endpoints.is_empty());
        bench
            .driver(false)
            .await?
            .kept_volumes()
            .await?
            .pop()
            .context("no machine is kept")
    };
    change(VolumeChange::Reuse(keep(&app).await?, app.uid)).await?;
    ensure!(
        driver
            .observe_one(app.uid)
            .await?
            .is_some_and(|seen| seen.ready == 0),
        "the kept machines ran"
    );
    ready(driver, &app)
        .await
        .context("the kept machine is used again")?;
    ensure!(
        id("db-0").await? == db,
        "the machine with data was replaced"
    );

    bench.remove_by_hand("db").await?;
    let is_reported = |seen: &Observed| {
        seen.ready == 1
            && seen
                .message
                .as_ref()
                .is_some_and(|why| why.contains("db-0 is missing"))
    };
    drive(
        driver,
        &app,
        "the missing machine is reported, and the other one repaired",
        is_reported,
    )
    .await?;
    ensure!(
        id("db-0").await?.is_none(),
        "the machine with data was rebuilt"
    );
    change(VolumeChange::Delete(keep(&app).await?)).await?;
    has_code(driver.apply(&app).await, Code::Conflict)?;
    nothing_is_left(bench).await
}
