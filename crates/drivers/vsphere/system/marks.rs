//! Marks in an attribute of 255 characters, and the longer ones of version 0.5.0.

use anyhow::Result;
use krake_conformance::{Bench as _, delete, keep_claim, machine, ready, workload};
use krake_driver::{Code, Workload};
use krake_model::volume::KeptReason;
use krake_testnet::progress::Progress;
use krake_testnet::{process, vsphere};
use serde_json::json;

use crate::simulator::{Simulator, site};
use crate::{app, fails, until};

/// The mark that version 0.5.0 writes for `machine("db", 1, true)` after it has run.
const RELEASED: &str = r#"{"uid":"00000000-0000-0000-0000-000000000001","app":{"namespace":"default","name":"db"},"epoch":{"incarnation":0,"term":0,"index":1},"parts":[{"name":"db","replicas":1,"keeps_disk":true,"disk":1073741824,"build":"3719db9f82e0b8ae","ports":[{"name":"tcp-5432","port":5432,"is_udp":false}]}],"data":["db-0"]}"#;

/// A vCenter at which that machine runs.
async fn with_released_machine() -> Result<Simulator> {
    let mut simulator = Simulator::start().await?;
    process::kill_now(&simulator.processes).await;
    let unit = format!("{}0123456789-0-db", site().prefix());
    let name = format!("db-0-{}", &blake3::hash(unit.as_bytes()).to_hex()[..10]);
    let options = json!({"krake.stamp": format!("{name} 3719db9f82e0b8ae tcp/5432")});
    let machines = json!({name: {"CPUs": 1, "MemoryMiB": 512, "Options": options}});
    let saved = json!({unit: {"Mark": RELEASED, "Machines": machines}});
    let directory = simulator.directory.path();
    std::fs::write(directory.join("inventory.json"), saved.to_string())?;
    let started = vsphere::start(directory, simulator.port, &Progress::quiet()).await?;
    simulator.processes = vec![started[0].1];
    simulator
        .act("machine?runtime.powerState=poweredOn")
        .await?;
    Ok(simulator)
}

#[tokio::test]
async fn a_machine_with_a_whole_mark_is_not_restarted() -> Result<()> {
    let simulator = with_released_machine().await?;
    let driver = &*simulator.open(|_| ())?;
    let mut app = Workload {
        uid: "00000000-0000-0000-0000-000000000001".parse()?,
        has_started: true,
        ..workload("db", vec![machine("db", 1, true)])
    };
    assert!(ready(driver, &app).await?.has_data);
    assert!(simulator.inventory().await?["requests"]["SetField"].is_null());

    app.epoch.index = 3;
    ready(driver, &app).await?;
    let seen = simulator.open(|_| ())?.observe_one(app.uid).await?;
    assert!(seen.is_some_and(|seen| seen.epoch == app.epoch && seen.has_data && seen.ready == 1));
    let requests = simulator.inventory().await?["requests"].to_string();
    assert!(
        !requests.contains("_Task") && !requests.contains("Shutdown"),
        "{requests}"
    );

    app.components[0]["spec"]["cpu"] = 2.into();
    app.epoch.index = 4;
    ready(driver, &app).await?;
    assert_eq!(simulator.inventory().await?["machines"][0]["cpu"], 2);

    let keeping = keep_claim(driver, &app, KeptReason::Moved).await?;
    driver.change_volume(&keeping).await?;
    delete(driver, &app).await?;
    assert_eq!(simulator.open(|_| ())?.kept_volumes().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_damaged_mark_costs_no_machine_and_is_written_again() -> Result<()> {
    let (simulator, app) = (Simulator::start().await?, app("web"));
    let driver = &*simulator.open(|_| ())?;
    ready(driver, &app).await?;
    simulator.act("erase?name=mark-a1").await?;
    let restarted = &*simulator.open(|_| ())?;
    fails(restarted.apply(&app).await, Code::Busy, "cannot read");
    assert!(restarted.problems().await[0].contains("is damaged"));

    until(async || Ok(driver.observe().await?[0].continues)).await?;
    ready(driver, &app).await?;
    until(async || Ok(restarted.observe().await?.len() == 1)).await?;
    assert_eq!(simulator.inventory().await?["requests"]["CloneVM_Task"], 1);
    delete(driver, &app).await?;
    assert_eq!(simulator.leftovers().await?, [""; 0]);
    Ok(())
}
