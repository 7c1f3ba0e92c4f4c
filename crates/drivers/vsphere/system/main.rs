//! The vSphere driver against VMware's simulator.

mod marks;
mod simulator;
mod troubles;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use krake_conformance::{Bench, delete, drive, machine, ready, workload};
use krake_driver::{Backend, BackendError, Code, Workload};
use krake_testnet::progress::Progress;
use krake_testnet::{process, vsphere};
use nix::sys::signal::Signal;
use serde_json::json;
use simulator::Simulator;

#[async_trait]
impl Bench for Simulator {
    async fn driver(&self, is_down: bool) -> Result<Arc<dyn Backend>> {
        self.open(|settings| {
            if is_down {
                "unknown".clone_into(&mut settings.username);
            }
        })
    }

    async fn leftovers(&self) -> Result<Vec<String>> {
        let inventory = self.inventory().await?;
        let lists = ["machines", "folders", "pools"].map(|kind| inventory[kind].as_array());
        Ok(lists
            .into_iter()
            .flatten()
            .flatten()
            .map(ToString::to_string)
            .collect())
    }

    async fn remove_by_hand(&self, name: &str) -> Result<()> {
        self.act(&format!("machine?name={name}-&destroy")).await
    }

    async fn power_off_by_hand(&self, name: &str) -> Result<()> {
        self.act(&format!("machine?name={name}-")).await
    }
}

fn app(name: &str) -> Workload {
    workload(name, vec![machine(name, 2, false)])
}

async fn until(holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let wait = async {
        while !holds().await? {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    };
    tokio::time::timeout(Duration::from_secs(30), wait).await?
}

#[track_caller]
fn fails<T: Debug>(result: Result<T, BackendError>, code: Code, text: &str) {
    let is_expected = result
        .as_ref()
        .is_err_and(|error| error.code == code && error.message.contains(text));
    assert!(
        is_expected,
        "expected {code:?} with {text:?}, got {result:?}"
    );
}

#[tokio::test]
async fn keeps_the_contract_of_all_drivers() -> Result<()> {
    krake_conformance::all(&Simulator::start().await?).await
}

#[tokio::test]
async fn keeps_the_contract_for_machines() -> Result<()> {
    krake_conformance::machines(&Simulator::start().await?).await
}

#[tokio::test]
async fn a_machine_gets_its_size_data_and_ports() -> Result<()> {
    let simulator = Simulator::start().await?;
    for network in ["VM Network", "DC0_DVPG0"] {
        let driver = &*simulator.open(|settings| {
            settings.network = Some(format!("/DC0/network/{network}"));
            (settings.cpu, settings.memory) = (None, None);
        })?;
        let mut app = app("web");
        ready(driver, &app).await?;
        app.components[0]["spec"]["ports"] = json!([22, {"port": 53, "protocol": "UDP"}]);
        app.epoch.index += 1;
        ready(driver, &app).await?;
        until(async || {
            Ok(
                simulator.inventory().await?["machines"][0]["guestinfo.krake.ports"]
                    == "tcp/22,udp/53",
            )
        })
        .await?;
        let vm = &simulator.inventory().await?["machines"][0];
        let found = ["cpu", "memoryMiB", "diskBytes", "guestinfo.userdata"].map(|key| &vm[key]);
        assert_eq!(
            json!(found),
            json!([2, 512, 1 << 30, "I2Nsb3VkLWNvbmZpZwo="])
        );
        let inventory = driver.inventory().await?;
        assert_eq!(
            (inventory.total.cpu_millis, inventory.free.cpu_millis),
            (192_000, 190_000)
        );
        delete(driver, &app).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_wrong_password_is_tried_once_and_can_be_corrected() -> Result<()> {
    let (simulator, file) = (Simulator::start().await?, tempfile::NamedTempFile::new()?);
    std::fs::write(&file, "wrong")?;
    let mut right = file.path().to_owned();
    let driver =
        simulator.open(|settings| std::mem::swap(&mut settings.password_file, &mut right))?;
    fails(
        driver.inventory().await,
        Code::Unreachable,
        "has the password of krake",
    );
    fails(driver.observe().await, Code::Unreachable, "InvalidLogin");
    assert_eq!(simulator.inventory().await?["requests"]["Login"], 1);
    std::fs::copy(right, &file)?;
    ready(&*driver, &app("web")).await.map(drop)
}

#[tokio::test]
async fn an_untrusted_certificate_is_reported() -> Result<()> {
    let (simulator, other) = (Simulator::start().await?, Simulator::start().await?);
    let mut ca_file = None;
    other.open(|settings| ca_file.clone_from(&settings.ca_file))?;
    let driver = simulator.open(|settings| settings.ca_file = ca_file)?;
    fails(driver.inventory().await, Code::Unreachable, "set ca_file");
    Ok(())
}

#[tokio::test]
async fn missing_objects_are_named() -> Result<()> {
    let simulator = Simulator::start().await?;
    for key in ["images.debian-12", "datastore", "folder", "resource_pool"] {
        let driver = simulator.open(|settings| {
            let path = match key {
                "datastore" => Some(&mut settings.datastore),
                "folder" => Some(&mut settings.folder),
                "resource_pool" => Some(&mut settings.resource_pool),
                _ => settings.images.values_mut().next(),
            };
            path.unwrap().push_str("-gone");
        })?;
        let problems = driver.problems().await;
        assert!(
            matches!(&problems[..], [one] if one.starts_with(key)),
            "{problems:?}"
        );
        let code = match key {
            // Without these the machines cannot be listed.
            "folder" | "resource_pool" => Code::Unreachable,
            _ => Code::Unsupported,
        };
        fails(driver.admit(&app("web")).await, code, "-gone");
        assert!(driver.apply(&app("web")).await.is_err());
    }
    assert_eq!(simulator.leftovers().await?, [""; 0]);
    Ok(())
}

#[tokio::test]
async fn a_failure_half_way_sends_the_application_elsewhere() -> Result<()> {
    let simulator = Simulator::start().await?;
    let driver = &*simulator.open(|_| ())?;
    for method in ["CloneVM_Task", "ReconfigVM_Task"] {
        let app = app("web");
        simulator.act(&format!("faults?no-room={method}")).await?;
        let seen = drive(driver, &app, method, |seen| seen.homeless).await?;
        assert!(
            seen.message
                .is_some_and(|why| why.contains("InsufficientMemory"))
        );
        assert!(simulator.inventory().await?["requests"]["PowerOnVM_Task"].is_null());
        delete(driver, &app).await?;
        assert_eq!(simulator.leftovers().await?, [""; 0]);
    }
    Ok(())
}

#[tokio::test]
async fn paged_lists_are_complete() -> Result<()> {
    let simulator = Simulator::start().await?;
    simulator.act("faults?page=2").await?;
    let driver = simulator.open(|_| ())?;
    for name in ["a", "b", "c"] {
        ready(&*driver, &app(name)).await?;
    }
    let seen = simulator.open(|_| ())?.observe().await?;
    assert_eq!(seen.iter().map(|one| one.ready).collect::<Vec<_>>(), [1; 3]);
    assert!(simulator.inventory().await?["requests"]["ContinueRetrievePropertiesEx"].is_u64());
    Ok(())
}

#[tokio::test]
async fn slow_answers_work_within_the_time_limit() -> Result<()> {
    let simulator = Simulator::start().await?;
    let driver = simulator.open(|settings| settings.timeout_seconds = Some(2))?;
    simulator.act("faults?delay=1m").await?;
    fails(driver.inventory().await, Code::Unreachable, "within 2 s");
    fails(driver.observe().await, Code::Unreachable, "within 2 s");
    simulator.act("faults?delay=100ms").await?;
    ready(&*driver, &app("web")).await.map(drop)
}

#[tokio::test]
async fn a_dropped_session_is_replaced() -> Result<()> {
    let (simulator, app) = (Simulator::start().await?, app("web"));
    let driver = &*simulator.open(|_| ())?;
    ready(driver, &app).await?;
    simulator.act("faults?drop-sessions").await?;
    driver.inventory().await?;
    simulator.power_off_by_hand("web").await?;
    until(async || {
        Ok(driver
            .observe_one(app.uid)
            .await?
            .is_some_and(|seen| seen.drifted))
    })
    .await?;
    ready(driver, &app).await?;
    assert_eq!(simulator.inventory().await?["requests"]["Login"], 2);
    Ok(())
}

#[tokio::test]
async fn the_driver_outlasts_a_pause_and_a_restart_of_the_vcenter() -> Result<()> {
    let (mut simulator, app) = (Simulator::start().await?, app("web"));
    let driver = &*simulator.open(|settings| settings.timeout_seconds = Some(2))?;
    ready(driver, &app).await?;
    let identity = driver.identity().await?;
    simulator.processes[0].signal(Signal::SIGSTOP);
    until(async || Ok(!driver.ping().await)).await?;
    simulator.processes[0].signal(Signal::SIGCONT);
    ready(driver, &app).await?;

    process::kill_now(&simulator.processes).await;
    until(async || Ok(!driver.ping().await)).await?;
    let started = vsphere::start(
        simulator.directory.path(),
        simulator.port,
        &Progress::quiet(),
    )
    .await?;
    simulator.processes = vec![started[0].1];
    ready(driver, &app).await?;
    assert_eq!(simulator.leftovers().await?.len(), 3);
    assert_eq!(simulator.open(|_| ())?.identity().await?, identity);
    Ok(())
}
