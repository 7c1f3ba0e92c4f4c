//! The time until a machine is ready through the driver, over the time that Heat takes alone for
//! the same template. `KRAKE_OPENSTACK` may name the directory of a running OpenStack.

#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

#[path = "../system/cloud.rs"]
mod cloud;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use krake_conformance::{Bench as _, delete, drive, machine, workload};
use krake_driver::Phase;
use reqwest::Method;
use serde_json::{Value, json};

use crate::cloud::{Cloud, Running, text};

const ROUNDS: usize = 3;
const LOOK: Duration = Duration::from_millis(250);

async fn heat_alone(cloud: &Cloud, template: Value) -> Result<Duration> {
    let body = json!({"stack_name": "alone", "template": template, "parameters": {"timed_data": "#cloud-config\n"}});
    let stack = async || {
        anyhow::Ok(
            cloud
                .list("heat", "stacks?name=alone", "stacks")
                .await?
                .pop(),
        )
    };
    let begun = Instant::now();
    let made = cloud.call("heat", Method::POST, "stacks", body).await?;
    while let Some(stack) = stack()
        .await?
        .filter(|stack| stack["stack_status"] != "CREATE_COMPLETE")
    {
        ensure!(stack["stack_status"] != "CREATE_FAILED", "{stack}");
        tokio::time::sleep(LOOK).await;
    }
    let (time, path) = (
        begun.elapsed(),
        format!("stacks/alone/{}", text(&made["stack"]["id"])),
    );
    cloud
        .call("heat", Method::DELETE, &path, Value::Null)
        .await?;
    while let Some(stack) = stack().await? {
        ensure!(stack["stack_status"] != "DELETE_FAILED", "{stack}");
        tokio::time::sleep(LOOK).await;
    }
    Ok(time)
}

#[tokio::main]
async fn main() -> Result<()> {
    let running = Running::start().await?;
    let cloud = Cloud::new(running.directory.clone()).await?;
    let (driver, mut ratios) = (&*cloud.driver(false).await?, Vec::new());
    driver.inventory().await?;
    for _ in 0..ROUNDS {
        let (app, begun) = (
            workload("timed", vec![machine("timed", 1, false)]),
            Instant::now(),
        );
        drive(driver, &app, "it is ready", |seen| {
            seen.phase == Phase::Ready
        })
        .await?;
        let through_driver = begun.elapsed();
        let stack = &cloud.own("stacks").await?[0];
        let path = format!(
            "stacks/{}/{}/template",
            text(&stack["stack_name"]),
            text(&stack["id"])
        );
        let template = cloud.call("heat", Method::GET, &path, Value::Null).await?;
        delete(driver, &app).await?;
        let alone = heat_alone(&cloud, template).await?;
        println!("driver {through_driver:.1?}, Heat alone {alone:.1?}");
        ratios.push(through_driver.div_duration_f64(alone));
    }
    ratios.sort_by(f64::total_cmp);
    println!("median ratio {:.2} (goal: at most 1.5)", ratios[ROUNDS / 2]);
    Ok(())
}
