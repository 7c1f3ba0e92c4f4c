//! Lost hosts, shared addresses, slow clones and new versions: machines that serve go on serving.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;
use krake_conformance::{delete, drive, machine, ready, workload};
use krake_driver::{Backend, Observed, Phase, Tenancy, Workload};
use serde_json::{Value, json};

use crate::simulator::Simulator;
use crate::{app, until};

fn says(seen: &Observed, text: &str) -> bool {
    seen.message.as_ref().is_some_and(|why| why.contains(text))
}

async fn until_it_says(driver: &dyn Backend, app: &Workload, text: &str) -> Result<Observed> {
    drive(driver, app, text, |seen| says(seen, text)).await
}

async fn endpoints(driver: &dyn Backend) -> Result<usize> {
    let all = driver.wiring().await?.endpoints;
    Ok(all.values().map(|one| one.len()).sum())
}

fn set_cpu(app: &mut Workload, cpu: u64) {
    app.components[0]["spec"]["cpu"] = cpu.into();
    app.epoch.index += 1;
}

async fn cpus(simulator: &Simulator) -> Result<Vec<Value>> {
    let inventory = simulator.inventory().await?;
    let machines = inventory["machines"].as_array().into_iter().flatten();
    Ok(machines.map(|one| one["cpu"].clone()).collect())
}

async fn destroyed(simulator: &Simulator) -> Result<u64> {
    let inventory = simulator.inventory().await?;
    Ok(inventory["requests"]["Destroy_Task"].as_u64().unwrap_or(0))
}

#[tokio::test]
async fn machines_of_a_lost_host_keep_their_traffic_and_are_left_alone() -> Result<()> {
    let simulator = Simulator::start().await?;
    let driver = &*simulator.open(|_| ())?;
    let mut app = workload(
        "both",
        vec![machine("web", 1, false), machine("db", 1, true)],
    );
    ready(driver, &app).await?;
    let lose = "machine?runtime.connectionState=disconnected&guest.ipAddress=";
    simulator.act(lose).await?;
    until(async || Ok(driver.problems().await.len() == 2)).await?;
    let seen = until_it_says(driver, &app, "reports it as disconnected").await?;
    assert_eq!((seen.phase, endpoints(driver).await?), (Phase::Ready, 2));

    set_cpu(&mut app, 2);
    let seen = until_it_says(driver, &app, "wait to be rebuilt: 1").await?;
    assert_eq!((seen.phase, seen.ready), (Phase::Progressing, 2));
    let restarted = &*simulator.open(|_| ())?;
    let seen = until_it_says(restarted, &app, "reports it as disconnected").await?;
    assert!(seen.has_data && !seen.homeless);
    assert!(simulator.inventory().await?["requests"]["PowerOffVM_Task"].is_null());
    assert_eq!(destroyed(&simulator).await?, 0);

    simulator
        .act("machine?name=db&guest.ipAddress=127.77.9.1")
        .await?;
    simulator
        .act("machine?runtime.connectionState=connected")
        .await?;
    ready(restarted, &app).await?;
    assert_eq!(destroyed(&simulator).await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_task_that_meets_a_lost_host_sends_no_application_elsewhere() -> Result<()> {
    let simulator = Simulator::start().await?;
    simulator.act("faults?no-host=ReconfigVM_Task").await?;
    let driver = &*simulator.open(|_| ())?;
    assert!(
        !until_it_says(driver, &app("web"), "HostNotConnected")
            .await?
            .homeless
    );
    Ok(())
}

#[tokio::test]
async fn a_machine_that_reports_the_address_of_another_gets_no_traffic() -> Result<()> {
    let simulator = Simulator::start().await?;
    let (driver, apps) = (&*simulator.open(|_| ())?, [app("a"), app("b")]);
    for app in &apps {
        ready(driver, app).await?;
    }
    simulator
        .act("machine?name=a&guest.ipAddress=127.77.9.1")
        .await?;
    until(async || {
        let all = driver.wiring().await?.endpoints;
        Ok(all
            .values()
            .flatten()
            .any(|at| at.ip().to_string() == "127.77.9.1"))
    })
    .await?;
    simulator
        .act("machine?name=b&guest.ipAddress=127.77.9.1")
        .await?;
    let seen = until_it_says(driver, &apps[1], "cloud-init clean --machine-id").await?;
    assert_eq!((seen.ready, endpoints(driver).await?), (0, 1));
    let problems = driver.problems().await;
    assert!(
        matches!(&problems[..], [one] if ["a-0-", "b-0-", "127.77.9.1"].iter().all(|word| one.contains(word))),
        "{problems:?}"
    );
    simulator
        .act("machine?name=b&guest.ipAddress=127.77.9.2")
        .await?;
    for app in &apps {
        ready(driver, app).await?;
    }
    assert_eq!(
        (endpoints(driver).await?, destroyed(&simulator).await?),
        (2, 0)
    );
    Ok(())
}

#[tokio::test]
async fn a_slow_clone_shows_its_progress_and_finishes() -> Result<()> {
    let (simulator, app) = (Simulator::start().await?, app("web"));
    let driver = &*simulator.open(|_| ())?;
    for percent in [30, 31] {
        simulator.act(&format!("faults?clone-at={percent}")).await?;
        until_it_says(driver, &app, &format!("cloning web-0 ({percent}%)")).await?;
    }
    simulator.act("faults").await?;
    assert!(!says(&ready(driver, &app).await?, "cloning"));
    assert_eq!(simulator.inventory().await?["requests"]["CloneVM_Task"], 1);
    Ok(())
}

#[tokio::test]
async fn replicas_are_rebuilt_one_by_one() -> Result<()> {
    let (simulator, mut app) = (Simulator::start().await?, app("web"));
    let driver = &*simulator.open(|_| ())?;
    app.components[0]["spec"]["replicas"] = 3.into();
    ready(driver, &app).await?;

    // A version that never runs costs one replica, also across a restart of the node.
    simulator.act("faults?no-room=ReconfigVM_Task").await?;
    set_cpu(&mut app, 3);
    assert_eq!(
        until_it_says(driver, &app, "InsufficientMemory")
            .await?
            .ready,
        2
    );
    let driver = &*simulator.open(|_| ())?;
    assert_eq!(
        until_it_says(driver, &app, "InsufficientMemory")
            .await?
            .ready,
        2
    );
    assert_eq!(destroyed(&simulator).await?, 1);

    // The next version is rolled back while its clone is running.
    simulator.act("faults?clone-at=10").await?;
    set_cpu(&mut app, 4);
    let seen = until_it_says(driver, &app, "(10%); machines that wait to be rebuilt: 2").await?;
    assert_eq!((seen.ready, endpoints(driver).await?), (2, 2));
    set_cpu(&mut app, 2);
    driver.apply(&app).await?;
    simulator.act("faults").await?;
    ready(driver, &app).await?;
    assert_eq!(cpus(&simulator).await?, [2; 3]);
    assert_eq!(destroyed(&simulator).await?, 3);

    // A replica that is missing goes first, so two replicas serve at all times.
    simulator.act("machine?name=web-2&destroy").await?;
    until(async || Ok(endpoints(driver).await? == 2)).await?;
    set_cpu(&mut app, 1);
    until(async || {
        driver.apply(&app).await?;
        assert!(endpoints(driver).await? >= 2);
        let seen = driver.observe_one(app.uid).await?;
        Ok(seen.is_some_and(|seen| seen.phase == Phase::Ready))
    })
    .await?;
    assert_eq!(cpus(&simulator).await?, [1; 3]);
    delete(driver, &app).await
}

/// Plays a gateway for which the machine that is being checked accepts a connection.
async fn answer(driver: &dyn Backend) -> Result<()> {
    let checks = driver.wiring().await?.checks;
    assert_eq!(Vec::from_iter(checks.values().map(|at| at.port())), [5432]);
    driver.note_answers(Some(Arc::new(BTreeSet::from_iter(checks.into_keys()))));
    Ok(())
}

#[tokio::test]
async fn a_version_that_never_answers_costs_one_replica() -> Result<()> {
    let (simulator, mut app) = (Simulator::start().await?, app("web"));
    let driver = &*simulator.open(|_| ())?;
    app.components[0]["spec"]["replicas"] = 2.into();
    assert!(says(&ready(driver, &app).await?, "not checked"));
    driver.note_answers(Some(Arc::default()));
    assert_eq!(ready(driver, &app).await?.message, None);

    set_cpu(&mut app, 3);
    let waits = "web-0 does not answer at port 5432 yet; machines that wait to be rebuilt: 1";
    until_it_says(driver, &app, waits).await?;
    let driver = &*simulator.open(|_| ())?;
    driver.note_answers(Some(Arc::default()));
    let seen = until_it_says(driver, &app, waits).await?;
    assert_eq!((seen.ready, endpoints(driver).await?), (1, 1));
    assert_eq!(destroyed(&simulator).await?, 1);

    answer(driver).await?;
    until_it_says(driver, &app, "web-1 does not answer").await?;
    answer(driver).await?;
    ready(driver, &app).await?;
    // Only the first answer counts.
    driver.note_answers(Some(Arc::default()));
    assert_eq!(driver.observe().await?[0].phase, Phase::Ready);
    assert!(driver.wiring().await?.checks.is_empty());
    Ok(())
}

#[tokio::test]
async fn machines_with_data_are_resized_one_by_one_or_keep_their_size() -> Result<()> {
    let simulator = Simulator::start().await?;
    let driver = &*simulator.open(|_| ())?;
    let mut app = workload("db", vec![machine("db", 1, true)]);
    app.components[0]["spec"]["replicas"] = 2.into();
    ready(driver, &app).await?;

    simulator.act("faults?no-room=ReconfigVM_Task").await?;
    set_cpu(&mut app, 8);
    let is_refused =
        |seen: &Observed| seen.ready == 2 && says(seen, "the new size of machine db-0");
    drive(driver, &app, "both run as before", is_refused).await?;
    assert_eq!(cpus(&simulator).await?, [1; 2]);

    simulator.act("faults").await?;
    set_cpu(&mut app, 2);
    app.components[0]["spec"]["disk"]["size"] = "2Gi".into();
    until(async || {
        driver.apply(&app).await?;
        assert!(endpoints(driver).await? >= 1);
        Ok(driver.observe().await?[0].phase == Phase::Ready)
    })
    .await?;
    let inventory = simulator.inventory().await?;
    for one in inventory["machines"].as_array().into_iter().flatten() {
        let found = json!([one["cpu"], one["diskBytes"], one["power"]]);
        assert_eq!(found, json!([2, 2_u64 << 30, "poweredOn"]));
    }
    assert_eq!(inventory["requests"]["CloneVM_Task"], 2);
    Ok(())
}

#[tokio::test]
async fn a_closed_machine_admits_only_its_sources_and_stops_in_a_suspension() -> Result<()> {
    let (simulator, mut app) = (Simulator::start().await?, app("web"));
    let driver = &*simulator.open(|_| ())?;
    let tenancy = Tenancy {
        closes: true,
        gateway_sources: ["192.0.2.1".parse()?].into(),
        ..Tenancy::default()
    };
    driver.note_tenancy(Arc::new(tenancy.clone()));
    app.components[0]["spec"]["allowFrom"] = json!(["203.0.113.0/24"]);
    ready(driver, &app).await?;
    let inventory = simulator.inventory().await?;
    let sources = inventory["machines"][0]["guestinfo.krake.sources"].to_string();
    assert!(sources.contains("192.0.2.1/32,203.0.113.0/24"), "{sources}");

    let suspended = ["default".to_owned()].into();
    driver.note_tenancy(Arc::new(Tenancy {
        suspended,
        ..tenancy.clone()
    }));
    driver.confine().await?;
    until(async || Ok(endpoints(driver).await? == 0)).await?;
    driver.note_tenancy(Arc::new(tenancy));
    ready(driver, &app).await?;
    assert_eq!(destroyed(&simulator).await?, 0);
    Ok(())
}
