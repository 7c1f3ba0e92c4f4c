//! What only OpenStack has.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use krake_conformance::{Bench as _, delete, drive, machine, ready, workload};
use krake_driver::{Backend, Code, Tenancy, Workload};
use reqwest::Method;
use serde_json::{Value, json};

use crate::cloud::{Cloud, items, text};

pub async fn finish(cloud: &Cloud, driver: &dyn Backend, app: &Workload) -> Result<()> {
    delete(driver, app).await?;
    let left = cloud.leftovers().await?;
    ensure!(left.is_empty(), "left behind: {left:?}");
    Ok(())
}

async fn until(what: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let wait = async {
        while !holds().await? {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    };
    tokio::time::timeout(Duration::from_secs(240), wait)
        .await
        .context(what.to_owned())?
}

/// Also covers application credentials, the firewall and the console.
pub async fn floating_addresses(cloud: &Cloud) -> Result<()> {
    let path = format!(
        "users/{}/application_credentials",
        text(&cloud.about["user"]["id"])
    );
    let wanted =
        json!({"application_credential": {"name": cloud.scratch.path(), "unrestricted": true}});
    let made =
        &cloud.call("keystone", Method::POST, &path, wanted).await?["application_credential"];
    let entry = json!({"auth_type": "v3applicationcredential", "auth": {"auth_url": cloud.entry["auth"]["auth_url"],
        "application_credential_id": made["id"], "application_credential_secret": made["secret"]}});
    let driver = &*cloud.open(&entry, toml::toml! { floating_network = "public" })?;
    let app = workload("public", vec![machine("public", 1, false)]);
    ready(driver, &app).await?;
    let seen = drive(driver, &app, "it has a floating address", |seen| {
        !seen.services.is_empty()
    })
    .await?;
    ensure!(
        seen.services["public"][0].starts_with("198.51.100."),
        "{seen:?}"
    );

    let group = cloud
        .own("security_groups")
        .await?
        .pop()
        .context("no security group")?;
    let mut open = items(&group["security_group_rules"])
        .iter()
        .filter(|rule| rule["direction"] == "ingress");
    ensure!(
        open.clone().count() == 2
            && open.all(|rule| rule["port_range_min"] == 5432 && rule["port_range_max"] == 5432)
    );
    ensure!(cloud.own("ports").await?[0]["security_groups"] == json!([group["id"]]));

    let instance = driver
        .list_instances(None, None)
        .await?
        .pop()
        .context("no instance")?;
    let log = driver
        .proxy(&instance, "log", axum::http::Request::new(()))
        .await?;
    let log = axum::body::to_bytes(axum::body::Body::new(log.into_body()), 1 << 20).await?;
    ensure!(log.starts_with(b"FAKE CONSOLE"), "{log:?}");
    finish(cloud, driver, &app).await
}

/// A machine that exists gets its sources when its namespace is closed, and stays the same.
pub async fn closing(cloud: &Cloud) -> Result<()> {
    let driver = &*cloud.driver(false).await?;
    let app = workload("closed", vec![machine("closed", 1, false)]);
    ready(driver, &app).await?;
    let server = cloud.server("closed").await?;
    driver.note_tenancy(Arc::new(Tenancy {
        closes: true,
        gateway_sources: ["192.0.2.1".parse()?].into(),
        ..Tenancy::default()
    }));
    ready(driver, &app).await?;
    until(
        "only the gateway and the namespace are admitted",
        async || {
            let groups = cloud.own("security_groups").await?;
            let shared = groups
                .iter()
                .find(|it| text(&it["name"]).ends_with("namespace-default"));
            let Some(shared) = shared.map(|group| &group["id"]) else {
                return Ok(false);
            };
            let rules = groups
                .iter()
                .flat_map(|it| items(&it["security_group_rules"]));
            let rules = Vec::from_iter(rules.filter(|rule| rule["direction"] == "ingress"));
            let is_gateway = |rule: &&Value| rule["remote_ip_prefix"] == "192.0.2.1/32";
            let ports = cloud.own("ports").await?;
            Ok(rules.iter().any(is_gateway)
                && rules
                    .iter()
                    .all(|it| is_gateway(it) || it["remote_group_id"] == *shared)
                && items(&ports[0]["security_groups"]).contains(shared))
        },
    )
    .await?;
    ensure!(cloud.server("closed").await? == server);
    delete(driver, &app).await?;
    until("the group of the namespace is removed", async || {
        driver.collect_garbage().await?;
        Ok(cloud.leftovers().await?.is_empty())
    })
    .await
}

/// Marks a stopped machine as failed by an operator's check, and then applies a new version.
async fn survives_a_check(cloud: &Cloud, driver: &dyn Backend, app: &mut Workload) -> Result<()> {
    let name = &app.app.name.clone();
    let has_status =
        async |end: &str| Ok(text(&cloud.own("stacks").await?[0]["stack_status"]).ends_with(end));
    let server = cloud.server(name).await?;
    until("the stack is at rest", async || {
        has_status("COMPLETE").await
    })
    .await?;
    cloud.power_off_by_hand(name).await?;
    until("the stop is noticed", async || {
        Ok(driver.observe().await?[0].drifted)
    })
    .await?;
    let stack = &cloud.own("stacks").await?[0];
    let path = format!(
        "stacks/{}/{}/actions",
        text(&stack["stack_name"]),
        text(&stack["id"])
    );
    cloud
        .call("heat", Method::POST, &path, json!({"check": null}))
        .await?;
    until("the check fails", async || has_status("CHECK_FAILED").await).await?;
    app.epoch.index += 1;
    app.components[0]["spec"]["ports"] = json!([22]);
    ready(driver, app).await?;
    until("the update is complete", async || {
        has_status("UPDATE_COMPLETE").await
    })
    .await?;
    ensure!(
        cloud.server(name).await? == server,
        "the machine was replaced"
    );
    finish(cloud, driver, app).await
}

/// Also covers an upgrade: the machine has the template of earlier releases, and the second driver
/// would give a new one a volume, a zone and a config drive.
pub async fn a_failed_check_costs_no_data(cloud: &Cloud) -> Result<()> {
    let mut app = workload("checked", vec![machine("checked", 1, true)]);
    ready(&*cloud.driver(false).await?, &app).await?;
    let other_lists = toml::toml! {
        flavors = ["diskless"]
        availability_zone = "nova"
        config_drive = true
        images = { other = "debian-12" }
    };
    survives_a_check(cloud, &*cloud.open(&cloud.entry, other_lists)?, &mut app).await
}

/// Nova gives a machine with data another flavour.
pub async fn resize(cloud: &Cloud) -> Result<()> {
    let driver = &*cloud.driver(false).await?;
    let mut app = workload("grown", vec![machine("grown", 1, true)]);
    ready(driver, &app).await?;
    let path = cloud.server("grown").await?;
    app.epoch.index += 1;
    app.components[0]["spec"]["cpu"] = 2.into();
    ready(driver, &app).await?;
    until("the update is complete", async || {
        Ok(cloud.own("stacks").await?[0]["stack_status"] == "UPDATE_COMPLETE")
    })
    .await?;
    let server = &cloud.call("nova", Method::GET, &path, Value::Null).await?["server"];
    let flavor = format!("flavors/{}", text(&server["flavor"]["id"]));
    let flavor = &cloud
        .call("nova", Method::GET, &flavor, Value::Null)
        .await?["flavor"];
    ensure!(
        server["status"] == "ACTIVE" && flavor["name"] == "medium",
        "{server} {flavor}"
    );
    finish(cloud, driver, &app).await
}

/// Also covers the zone and the config drive.
pub async fn volumes(cloud: &Cloud) -> Result<()> {
    let keys = toml::toml! {
        flavors = ["diskless"]
        availability_zone = "nova"
        config_drive = true
    };
    let driver = &*cloud.open(&cloud.entry, keys)?;
    let mut app = workload(
        "boot",
        vec![machine("lasting", 1, true), machine("passing", 1, false)],
    );
    app.components[1]["spec"]["replicas"] = 2.into();
    let mut huge = app.clone();
    huge.components[0]["spec"]["disk"]["size"] = "2000Gi".into();
    let refusal = driver.check_capacity(&huge, &[]).await.err();
    ensure!(
        refusal.as_ref().is_some_and(
            |error| error.code == Code::NoCapacity && error.message.contains("GiB of disk")
        ),
        "{refusal:?}"
    );

    ready(driver, &app).await?;
    let is_at_rest =
        async || Ok(text(&cloud.own("stacks").await?[0]["stack_status"]).ends_with("COMPLETE"));
    until("the stack is at rest", is_at_rest).await?;
    let volume_of = async |name: &str| {
        let mut all = cloud.own("volumes").await?;
        all.retain(|one| text(&one["name"]).contains(&format!("{name}-0_volume")));
        anyhow::Ok(Vec::from_iter(all.iter().map(|one| one["id"].clone())))
    };
    let (lasting, passing) = (volume_of("lasting").await?, volume_of("passing").await?);
    let path = cloud.server("lasting").await?;
    let server = &cloud.call("nova", Method::GET, &path, Value::Null).await?["server"];
    ensure!(
        server["config_drive"] == "True"
            && server["image"] == ""
            && lasting == [server["os-extended-volumes:volumes_attached"][0]["id"].clone()],
        "{server}"
    );

    app.epoch.index += 1;
    app.components[0]["spec"]["disk"]["size"] = "3Gi".into();
    ready(driver, &app).await?;
    until("the volume has grown", async || {
        let all = cloud.own("volumes").await?;
        let is_grown = |one: &Value| one["id"] == lasting[0] && one["size"] == 3;
        Ok(all.iter().any(is_grown) && is_at_rest().await?)
    })
    .await?;

    let action = json!({"forceDelete": null});
    cloud
        .call("nova", Method::POST, &format!("{path}/action"), action)
        .await?;
    app.epoch.index += 1;
    app.components[1]["spec"]["cpu"] = 2.into();
    drive(
        driver,
        &app,
        "one is missing, and the others are rebuilt",
        |seen| {
            let why = seen.message.as_deref().unwrap_or_default();
            seen.ready == 2 && why.contains("lasting-0 is missing") && !why.contains("that wait")
        },
    )
    .await?;
    until("the update is complete", is_at_rest).await?;
    ensure!(volume_of("lasting").await? == lasting, "the data was lost");
    let rebuilt = volume_of("passing").await?;
    ensure!(
        rebuilt.len() == 1 && rebuilt != passing,
        "it has the volumes {rebuilt:?}"
    );
    finish(cloud, driver, &app).await
}

/// A `HeatStack` with one server of a flavour, and with more resources.
pub fn stack(name: &str, flavor: &str, more: &str) -> Value {
    let template = format!(
        "heat_template_version: 2018-08-31
parameters:
  flavor: {{type: string}}
resources:
  server:
    type: OS::Nova::Server
    properties:
      name: {name}-0
      flavor: {{get_param: flavor}}
      image: debian-12
      user_data_format: RAW
      networks: [{{network: private}}]
  {more}
"
    );
    json!({"apiVersion": "krake.dev/v1", "kind": "HeatStack", "metadata": {"name": name},
        "spec": {"template": template, "parameters": {"flavor": flavor}, "needs": {"cpu": 1, "memory": "512Mi"}, "ports": [80]}})
}

pub async fn heat_stack(cloud: &Cloud) -> Result<()> {
    let driver = &*cloud.driver(false).await?;
    let mut app = workload("native", vec![stack("native", "tiny", "")]);
    ensure!(ready(driver, &app).await?.has_data);
    ensure!(driver.wiring().await?.endpoints[&(app.uid, "native".to_owned(), 80)].len() == 1);
    survives_a_check(cloud, driver, &mut app).await
}
