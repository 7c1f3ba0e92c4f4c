//! The OpenStack under test, and an operator's hand on it.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use krake_conformance::Bench;
use krake_driver::Backend;
use krake_machines::Site;
use krake_openstack_driver::Settings;
use krake_testnet::process::{ProcessId, kill_blocking};
use krake_testnet::progress::Progress;
use reqwest::Method;
use serde_json::{Value, json};

/// The OpenStack in `KRAKE_OPENSTACK`, or else a new one that ends with this value.
pub struct Running {
    pub directory: PathBuf,
    pub processes: Vec<ProcessId>,
    _own: tempfile::TempDir,
}

impl Running {
    pub async fn start() -> Result<Self> {
        let own = tempfile::tempdir()?;
        let (directory, started) = match std::env::var_os("KRAKE_OPENSTACK") {
            Some(directory) => (directory.into(), Vec::new()),
            None => (
                own.path().to_owned(),
                krake_testnet::openstack::start(own.path(), &Progress::quiet()).await?,
            ),
        };
        let processes = started.into_iter().map(|(_, process)| process).collect();
        Ok(Self {
            directory,
            processes,
            _own: own,
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        kill_blocking(&self.processes);
    }
}

/// One site that uses the cloud. Sites differ in the names of their stacks.
pub struct Cloud {
    directory: PathBuf,
    pub scratch: tempfile::TempDir,
    site: Site,
    http: reqwest::Client,
    token: String,
    /// What Keystone says about the token.
    pub about: Value,
    /// The tenant's entry of `clouds.yaml`.
    pub entry: Value,
}

impl Cloud {
    pub async fn new(directory: PathBuf) -> Result<Self> {
        let clouds: Value = serde_json::from_slice(&std::fs::read(directory.join("clouds.yaml"))?)?;
        let (entry, http) = (
            clouds["clouds"]["krake"].clone(),
            reqwest::Client::builder().no_proxy().build()?,
        );
        let user = json!({"name": "krake", "domain": {"id": "default"}, "password": entry["auth"]["password"]});
        let scope = json!({"project": {"name": "krake", "domain": {"id": "default"}}});
        let login = json!({"auth": {"identity": {"methods": ["password"], "password": {"user": user}}, "scope": scope}});
        let answer = http
            .post(format!("{}/auth/tokens", text(&entry["auth"]["auth_url"])))
            .json(&login)
            .send()
            .await?
            .error_for_status()?;
        let (token, scratch) = (
            answer.headers()["X-Subject-Token"].to_str()?.to_owned(),
            tempfile::tempdir()?,
        );
        let site = Site {
            federation: krake_model::FederationId::from_bytes([1; 32]),
            name: scratch.path().display().to_string(),
            backend: "cloud".to_owned(),
            namespaces: Vec::new(),
        };
        let about = answer.json::<Value>().await?["token"].take();
        Ok(Self {
            directory,
            scratch,
            site,
            http,
            token,
            about,
            entry,
        })
    }

    /// A driver with another entry of `clouds.yaml`, and with more settings.
    pub fn open(&self, entry: &Value, more: toml::Table) -> Result<Arc<dyn Backend>> {
        let file = tempfile::NamedTempFile::new_in(&self.scratch)?.keep()?.1;
        std::fs::write(&file, json!({"clouds": {"krake": entry}}).to_string())?;
        let mut table = krake_testnet::openstack::backend(&self.directory);
        table.remove("kind");
        table.insert("clouds_file".to_owned(), file.display().to_string().into());
        table.extend(more);
        let settings: Settings = table.try_into()?;
        settings.check().map_err(anyhow::Error::msg)?;
        Ok(Arc::new(krake_openstack_driver::open(
            &settings,
            self.site.clone(),
        )?))
    }

    pub async fn call(
        &self,
        service: &str,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Value> {
        let entry = items(&self.about["catalog"])
            .iter()
            .find(|entry| entry["name"] == service)
            .context("no such service")?;
        let request = self.http.request(
            method,
            format!("{}/{path}", text(&entry["endpoints"][0]["url"])),
        );
        let request = if body.is_null() {
            request
        } else {
            request.json(&body)
        };
        let answer = request.header("X-Auth-Token", &self.token).send().await?;
        let (status, body) = (answer.status(), answer.text().await?);
        ensure!(status.is_success(), "{path}: {status} {body}");
        Ok(serde_json::from_str(&body).unwrap_or_default())
    }

    /// The first page of a list.
    pub async fn list(&self, service: &str, path: &str, key: &str) -> Result<Vec<Value>> {
        Ok(items(&self.call(service, Method::GET, path, Value::Null).await?[key]).to_vec())
    }

    /// The stacks, volumes, security groups or ports of this site. Heat names them after their stack.
    pub async fn own(&self, kind: &str) -> Result<Vec<Value>> {
        let mut all = match kind {
            "stacks" => self.list("heat", kind, kind).await?,
            "volumes" => self.list("cinder", kind, kind).await?,
            _ => {
                self.list("neutron", &format!("v2.0/{}", kind.replace('_', "-")), kind)
                    .await?
            }
        };
        all.retain(|one| {
            [&one["name"], &one["stack_name"]]
                .iter()
                .any(|name| text(name).starts_with(&self.site.prefix()))
        });
        Ok(all)
    }

    /// The path of the first machine of a manifest.
    pub async fn server(&self, name: &str) -> Result<String> {
        let servers = self
            .list("nova", &format!("servers?name=^{name}-0$"), "servers")
            .await?;
        Ok(format!(
            "servers/{}",
            text(&servers.first().context("no such server")?["id"])
        ))
    }
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[async_trait]
impl Bench for Cloud {
    async fn driver(&self, is_down: bool) -> Result<Arc<dyn Backend>> {
        let mut entry = self.entry.clone();
        if is_down {
            let port = krake_testnet::ports::allocate(self.scratch.path(), 1)?[0];
            entry["auth"]["auth_url"] = format!("http://127.0.0.1:{port}").into();
        }
        self.open(&entry, toml::Table::new())
    }

    async fn leftovers(&self) -> Result<Vec<String>> {
        let mut left = Vec::new();
        for kind in ["stacks", "volumes", "security_groups", "ports"] {
            left.extend(
                self.own(kind)
                    .await?
                    .iter()
                    .map(|one| format!("{kind}/{}", text(&one["id"]))),
            );
        }
        Ok(left)
    }

    async fn remove_by_hand(&self, name: &str) -> Result<()> {
        self.call(
            "nova",
            Method::DELETE,
            &self.server(name).await?,
            Value::Null,
        )
        .await
        .map(drop)
    }

    async fn power_off_by_hand(&self, name: &str) -> Result<()> {
        let path = format!("{}/action", self.server(name).await?);
        self.call("nova", Method::POST, &path, json!({"os-stop": null}))
            .await
            .map(drop)
    }
}
