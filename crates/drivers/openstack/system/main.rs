//! The driver against a real OpenStack with a fake hypervisor.
//!
//! `KRAKE_OPENSTACK` may name the directory of one that already runs, and `KRAKE_CASE` a part of
//! the names of the cases to run.

mod bad_input;
mod cloud;
mod features;

use anyhow::{Result, ensure};
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};

use crate::cloud::{Cloud, Running};

type Case = fn(&Cloud) -> LocalBoxFuture<'_, Result<()>>;

/// With more cases at once, the drivers' lists leave the services no time for their work.
const AT_ONCE: usize = 4;
const CASES: [(&str, Case); 11] = [
    ("contract", |cloud| {
        krake_conformance::all(cloud).boxed_local()
    }),
    ("data", |cloud| {
        krake_conformance::machines(cloud).boxed_local()
    }),
    ("floating", |cloud| {
        features::floating_addresses(cloud).boxed_local()
    }),
    ("check", |cloud| {
        features::a_failed_check_costs_no_data(cloud).boxed_local()
    }),
    ("volumes", |cloud| features::volumes(cloud).boxed_local()),
    ("closing", |cloud| features::closing(cloud).boxed_local()),
    ("resize", |cloud| features::resize(cloud).boxed_local()),
    ("heat-stack", |cloud| {
        features::heat_stack(cloud).boxed_local()
    }),
    ("bad-settings", |cloud| {
        bad_input::settings(cloud).boxed_local()
    }),
    ("bad-templates", |cloud| {
        bad_input::templates(cloud).boxed_local()
    }),
    ("no-room", |cloud| bad_input::no_room(cloud).boxed_local()),
];

#[tokio::test(flavor = "multi_thread")]
async fn openstack() -> Result<()> {
    let cases = krake_conformance::selected(&CASES)?;
    let running = Running::start().await?;
    let directory = &running.directory;
    let begun = std::time::Instant::now();
    // The cases mostly wait for Heat, so they run at the same time, each as a site of its own.
    let cases = cases.iter().map(async |(name, case)| {
        let outcome = async { case(&Cloud::new(directory.clone()).await?).await }.await;
        let said = outcome
            .as_ref()
            .map_or_else(|error| format!("{error:#}"), |()| "ok".to_owned());
        println!("{name} after {:.0?}: {said}", begun.elapsed());
        outcome.err().map(|_| *name)
    });
    let outcomes: Vec<_> = stream::iter(cases)
        .buffer_unordered(AT_ONCE)
        .collect()
        .await;
    let failed: Vec<&str> = outcomes.into_iter().flatten().collect();
    ensure!(failed.is_empty(), "failed: {failed:?}");
    let servers = Cloud::new(directory.clone())
        .await?
        .list("nova", "servers", "servers")
        .await?;
    ensure!(
        running.processes.is_empty() || servers.is_empty(),
        "left behind: {servers:?}"
    );
    Ok(())
}
