//! The cases about copies: their life, room for them, and applies that are cut off.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use krake_driver::{Code, Deletion, Phase};

use crate::instances::instances;
use crate::{
    Bench, LIMIT, LOOK, delete, drive, epoch, has_code, nothing_is_left, ready, until, workload,
};

pub(crate) async fn life_of_a_copy(bench: &dyn Bench) -> Result<()> {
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
    until("the new driver has read its backend", async || {
        driver.observe().await.map(Some)
    })
    .await?;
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

pub(crate) async fn no_room(bench: &dyn Bench) -> Result<()> {
    let driver = bench.driver(false).await?;
    let app = workload("huge", bench.manifests("huge", 1000));
    let asked = async {
        driver.admit(&app).await?;
        driver.check_capacity(&app, &[]).await
    };
    has_code(asked.await, Code::NoCapacity)
}

/// Ends a first apply later and later, until it has had time to return.
pub(crate) async fn crashes(bench: &dyn Bench) -> Result<()> {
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
