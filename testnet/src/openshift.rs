//! Makes a cluster an OpenShift flavour: it serves OpenShift's published Routes and security
//! context constraints. Nothing enforces those, and only an embedded cluster has a router.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::Value;

use crate::packages::{self, output_of};
use crate::progress::Progress;

/// The Go module that has the definitions, and its checksum.
const MODULE: &str = "github.com/openshift/api@v0.0.0-20260709102940-580f1c1ba691";
const SUM: &str = "h1:L4mTPxWZTonGFOx9M+dzQ0ktgy+RlSUwbeYkL0HCnXo=";
/// The group, the plural and the file of each definition.
const DEFINITIONS: [(&str, &str, &str); 2] = [
    ("route", "routes", "routes.crd.yaml"),
    (
        "security",
        "securitycontextconstraints",
        "0000_03_config-operator_01_securitycontextconstraints.crd.yaml",
    ),
];
/// How long a cluster may take to serve the kinds.
const SERVED_WITHIN: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(50);

/// The directory in the cache that has the definitions.
fn definitions(progress: &Progress) -> anyhow::Result<PathBuf> {
    packages::once("openshift", &[MODULE, SUM], progress, |into| {
        let mut download = Command::new(packages::installed_or_conda("go", "go-nocgo", progress)?);
        download
            .args(["mod", "download", "-json", MODULE])
            .current_dir(into)
            .env("GOWORK", "off")
            .stdin(Stdio::null());
        let answer = output_of(&mut download)
            .context("check that the Go module proxy (GOPROXY) is reachable")?;
        let answer: Value = serde_json::from_str(&answer)?;
        ensure!(
            answer["Sum"] == SUM,
            "{MODULE} has the checksum {}, not {SUM}",
            answer["Sum"]
        );
        let module = Path::new(answer["Dir"].as_str().context("Go names no directory")?);
        for (group, _, file) in DEFINITIONS {
            let source = module
                .join(group)
                .join("v1/zz_generated.crd-manifests")
                .join(file);
            std::fs::write(into.join(file), std::fs::read(source)?)?;
        }
        Ok(())
    })
}

/// Adds OpenShift's kinds to a running cluster, and waits until it serves them. Idempotent.
///
/// # Errors
/// When the definitions cannot be downloaded, or the cluster does not accept them.
pub async fn install(kubeconfig: &Path, progress: &Progress) -> anyhow::Result<()> {
    let progress = progress.clone();
    let directory = tokio::task::spawn_blocking(move || definitions(&progress)).await??;
    let file = Kubeconfig::read_from(kubeconfig)?;
    let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    let client = kube::Client::try_from(config)?;
    for (group, plural, file) in DEFINITIONS {
        let definition: Value =
            serde_saphyr::from_str(&std::fs::read_to_string(directory.join(file))?)?;
        let install = async {
            let request =
                http::Request::post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions")
                    .header(http::header::CONTENT_TYPE, "application/json")
                    .body(serde_json::to_vec(&definition)?)?;
            match client.request_text(request).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                created => drop(created?),
            }
            let list = format!("/apis/{group}.openshift.io/v1/{plural}");
            while client
                .request_text(http::Request::get(&list).body(Vec::new())?)
                .await
                .is_err()
            {
                tokio::time::sleep(LOOK).await;
            }
            anyhow::Ok(())
        };
        let failed = || format!("the cluster does not serve OpenShift's {plural}");
        tokio::time::timeout(SERVED_WITHIN, install)
            .await
            .with_context(failed)?
            .with_context(failed)?;
    }
    Ok(())
}
