//! The cases about data: machines that have some are never replaced, and can be kept.

use anyhow::{Context as _, Result, bail, ensure};
use krake_driver::{Backend, Code, Observed, VolumeChange, Workload};
use krake_model::Timestamp;
use krake_model::volume::{Keeping, KeptReason};
use serde_json::{Value, json};

use crate::instances::id_of;
use crate::traffic::{has_no_endpoints, has_one_endpoint};
use crate::{
    Bench, delete, drive, epoch, has_code, machine, nothing_is_left, ready, until, workload,
};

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
    has_one_endpoint(driver, app.uid, "db", 5432).await?;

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
        may_expire: true,
        writes: None,
        was_removed: false,
        origin: None,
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
        ensure!(driver.observe().await?.is_empty());
        has_no_endpoints(driver).await?;
        let restarted = bench.driver(false).await?;
        let kept = until("the list", async || {
            restarted.kept_volumes().await.map(Some)
        });
        kept.await?.pop().context("no machine is kept")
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
