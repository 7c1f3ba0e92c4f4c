//! Mistakes of operators and users, and a cloud that is full.

use anyhow::{Result, ensure};
use krake_conformance::{Bench as _, drive, machine, workload};
use krake_driver::{BackendError, Code};

use crate::cloud::Cloud;
use crate::features::{finish, stack};

fn refused<T>(outcome: Result<T, BackendError>, code: Code, words: &str) -> Result<()> {
    let error = outcome.err();
    ensure!(
        error
            .as_ref()
            .is_some_and(|error| error.code == code && error.message.contains(words)),
        "expected {code:?} with `{words}`, got {error:?}"
    );
    Ok(())
}

pub async fn settings(cloud: &Cloud) -> Result<()> {
    let app = workload("none", vec![machine("none", 1, false)]);
    for (more, words) in [
        (
            toml::toml! { images = { "debian-12" = "gone" } },
            "no active image `gone`",
        ),
        (toml::toml! { flavors = ["gone"] }, "no flavour `gone`"),
        (toml::toml! { availability_zone = "gone" }, "no zone `gone`"),
        (toml::toml! { network = "gone" }, "no network `gone`"),
        (
            toml::toml! { floating_network = "private" },
            "is not external",
        ),
    ] {
        let driver = cloud.open(&cloud.entry, more)?;
        refused(
            driver.apply(&app).await,
            Code::Unsupported,
            "VirtualMachine/none",
        )?;
        let problems = driver.problems().await;
        ensure!(
            problems.iter().any(|one| one.contains(words)),
            "{problems:?}"
        );
    }
    let (mut password, mut region) = (cloud.entry.clone(), cloud.entry.clone());
    password["auth"]["password"] = "wrong".into();
    region["region_name"] = "Other".into();
    for (entry, words) in [(password, "wrong or have expired"), (region, "region_name")] {
        refused(
            cloud.open(&entry, toml::Table::new())?.observe().await,
            Code::Unreachable,
            words,
        )?;
    }
    Ok(())
}

pub async fn templates(cloud: &Cloud) -> Result<()> {
    let driver = cloud.driver(false).await?;
    let group = "more: {type: 'OS::Heat::ResourceGroup', properties: {count: 2, resource_def: {type: 'OS::Nova::Server', properties: {flavor: tiny, image: debian-12, networks: [{network: private}]}}}}";
    for (flavor, more, code, words) in [
        ("medium", "", Code::Invalid, "set needs.cpu to 2"),
        ("tiny", group, Code::Invalid, "set needs.machines to 3"),
        ("gone", "", Code::Unsupported, "gone"),
        (
            "tiny",
            "more: {type: 'OS::Heat::Value', properties: {valeu: 1}}",
            Code::Invalid,
            "valeu",
        ),
        (
            "tiny",
            "more: {type: 'https://templates.invalid/a.yaml'}",
            Code::Invalid,
            "has the type",
        ),
        ("tiny", "more: [", Code::Invalid, "not valid YAML"),
    ] {
        refused(
            driver
                .admit(&workload("bad", vec![stack("bad", flavor, more)]))
                .await,
            code,
            words,
        )?;
    }
    let mut app = workload("bad", vec![stack("bad", "tiny", "")]);
    app.app.namespace = "other".into();
    refused(
        driver.apply(&app).await,
        Code::Forbidden,
        "heat_stack_namespaces",
    )?;
    finish(cloud, &*driver, &app).await
}

pub async fn no_room(cloud: &Cloud) -> Result<()> {
    let driver = &*cloud.driver(false).await?;
    let mut vast = machine("vast", 1, true);
    vast["spec"]["disk"]["size"] = "900Ti".into();
    // The first machine fits the project's quota, so the stack fails half way.
    let wide = vec![machine("narrow", 1, false), machine("wide", 80, false)];
    refused(
        driver
            .check_capacity(&workload("wide", wide.clone()), &[])
            .await,
        Code::NoCapacity,
        "81 CPU",
    )?;
    for (manifests, words) in [(vec![vast], "No valid host"), (wide, "Quota exceeded")] {
        let app = workload("full", manifests);
        let seen = drive(driver, &app, words, |seen| seen.homeless).await?;
        ensure!(
            seen.message.as_ref().is_some_and(|why| why.contains(words)),
            "{seen:?}"
        );
        finish(cloud, driver, &app).await?;
    }
    Ok(())
}
