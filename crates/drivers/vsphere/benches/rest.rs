//! What 500 applications cost a vCenter at rest, and after a restart of the node.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

#[path = "../system/simulator.rs"]
mod simulator;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use krake_conformance::{machine, ready, workload};
use krake_driver::{Backend, Phase, Workload};
use simulator::Simulator;

const APPLICATIONS: usize = 500;
const ROUND: Duration = Duration::from_secs(5);
const ROUNDS: u32 = 12;

/// The simulator's count of requests, and of those that change the inventory.
async fn count(simulator: &Simulator) -> Result<(u64, u64)> {
    let (inventory, mut counts) = (simulator.inventory().await?, (0, 0));
    for (method, count) in inventory["requests"].as_object().into_iter().flatten() {
        let changes = [
            "SetField",
            "AddCustomFieldDef",
            "CreateFolder",
            "CreateResourcePool",
            "ShutdownGuest",
        ];
        let count = count.as_u64().unwrap_or(0);
        counts.0 += count;
        counts.1 +=
            count * u64::from(method.ends_with("_Task") || changes.contains(&method.as_str()));
    }
    Ok(counts)
}

/// Applies workloads, acts like a node for a minute, and prints the cost since `before`.
async fn measure(
    name: &str,
    simulator: &Simulator,
    before: (u64, u64),
    driver: &dyn Backend,
    apply: &[Workload],
) -> Result<()> {
    let begun = Instant::now();
    for app in apply {
        driver.adopt(app).await?;
        driver.apply(app).await?;
    }
    for _ in 0..ROUNDS {
        driver.inventory().await?;
        let seen = driver.observe().await?;
        let ready = seen.iter().filter(|one| one.phase == Phase::Ready).count();
        ensure!(
            driver.ping().await && ready == APPLICATIONS,
            "only {ready} are ready"
        );
        tokio::time::sleep(ROUND).await;
    }
    let (after, seconds) = (count(simulator).await?, begun.elapsed().as_secs_f64());
    let (requests, changes) = (after.0 - before.0, after.1 - before.1);
    let rate = requests as f64 / seconds;
    println!(
        "{name}: {requests} requests in {seconds:.0} s, {rate:.2} a second (goal: 2), {changes} changes (goal: 0)"
    );
    ensure!(rate <= 2.0 && changes == 0, "the goal is missed");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let simulator = Simulator::start().await?;
    let apps = (0..APPLICATIONS)
        .map(|number| workload(&format!("app-{number}"), vec![machine("vm", 1, false)]));
    let apps: Vec<Workload> = apps.collect();
    let (driver, begun) = (
        simulator.open(|settings| settings.timeout_seconds = Some(3600))?,
        Instant::now(),
    );
    driver.inventory().await?;
    // The simulator reads its whole inventory for each change that a long poll sees, which would
    // make the setup take many minutes. The first driver's polls are held back for that reason.
    simulator.act("faults?delay=1h&of=WaitForUpdatesEx").await?;
    futures::stream::iter(&apps)
        .map(|app| ready(&*driver, app))
        .buffer_unordered(25)
        .try_collect::<Vec<_>>()
        .await?;
    println!(
        "{APPLICATIONS} applications are ready after {:.0?}",
        begun.elapsed()
    );
    drop(driver);
    simulator.act("faults").await?;

    let (before, driver) = (count(&simulator).await?, simulator.open(|_| ())?);
    measure("after a restart", &simulator, before, &*driver, &apps).await?;
    measure(
        "at rest",
        &simulator,
        count(&simulator).await?,
        &*driver,
        &[],
    )
    .await
}
