//! `krake-node gateway`: runs a backend's gateway, and asks the site's node for its routes.

mod restart;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use http::{Method, StatusCode};
use krake_config::{Config, ConfigError};
use krake_gateway::Gateway;
use krake_model::ids::is_dns_label;
use krake_traffic::routes::{PATH, Poll};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

pub use self::restart::{Unfit, restart};
use crate::{open_files, systemd};

/// How long the node may take to answer. It holds a poll for two seconds.
const ANSWER_TIME: Duration = Duration::from_secs(15);
/// The pause after the node has not answered.
const PAUSE: Duration = Duration::from_millis(250);
/// The pause after the node has refused.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);

/// The way to the site's node.
struct Node {
    http: reqwest::Client,
    url: String,
    /// The socket or the URL, for messages.
    place: String,
    token: Option<String>,
    backend: String,
}

fn read(key: &str, file: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(file)
        .with_context(|| format!("`gateway.{key}`: cannot read {}", file.display()))
}

fn section(config: &Config) -> Result<krake_gateway::config::Config, ConfigError> {
    config.gateway.clone().ok_or_else(|| ConfigError::Invalid {
        key: "gateway",
        problem: "is not in the configuration: name the gateway's own file with --config, or add a section [gateway]; `krake-node config keys` lists its keys".to_owned(),
    })
}

impl Node {
    fn of(config: &Config) -> anyhow::Result<Self> {
        let own = config.gateway.clone().unwrap_or_default();
        let first = config
            .backends
            .first()
            .map_or("default", |backend| &backend.name);
        let backend = own.backend.unwrap_or_else(|| first.to_owned());
        let invalid = |key, problem: &str| ConfigError::Invalid {
            key,
            problem: problem.to_owned(),
        };
        if !is_dns_label(&backend) {
            bail!(invalid(
                "gateway.backend",
                "must be the name of one of the site's backends"
            ));
        }
        let builder = reqwest::Client::builder().no_proxy();
        let (builder, base, place) = match (&own.node, &own.ca_file) {
            (None, _) => {
                let socket = config.socket_path();
                (
                    super::socket_client(config),
                    "http://node",
                    socket.display().to_string(),
                )
            }
            (Some(url), _) if !url.starts_with("https://") => bail!(invalid(
                "gateway.node",
                "must be a URL such as https://10.0.0.4:7443"
            )),
            (Some(url), None) => (builder, &**url, url.clone()),
            (Some(url), Some(file)) => {
                let tls = krake_tls::trusting(read("ca_file", file)?.as_bytes());
                let tls =
                    tls.map_err(|why| anyhow!("`gateway.ca_file`: {} {why}", file.display()))?;
                (builder.tls_backend_preconfigured(tls), &**url, url.clone())
            }
        };
        Ok(Self {
            http: builder.timeout(ANSWER_TIME).build()?,
            url: format!("{}{PATH}/{backend}", base.trim_end_matches('/')),
            place,
            token: own
                .token_file
                .as_ref()
                .map(|file| read("token_file", file))
                .transpose()?,
            backend,
        })
    }

    /// The directory with the gateway's key and routes.
    fn directory(&self, config: &Config) -> PathBuf {
        config.node.data_dir.join("gateways").join(&self.backend)
    }

    /// Returns the body of the answer, if it has one.
    async fn ask(
        &self,
        method: Method,
        poll: Option<&Poll>,
    ) -> anyhow::Result<Option<bytes::Bytes>> {
        let mut request = self.http.request(method, &self.url).json(&poll);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token.trim());
        }
        let answer = request
            .send()
            .await
            .with_context(|| format!("the node does not answer at {}", self.place))?;
        match (answer.status(), answer.bytes().await?) {
            (StatusCode::NO_CONTENT, _) => Ok(None),
            (StatusCode::OK, body) => Ok(Some(body)),
            (status, body) => {
                let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                let detail = super::reason(&body);
                bail!("the node refuses: {detail} [{}]", status.as_u16())
            }
        }
    }

    async fn follow(&self, gateway: &Arc<Gateway>) {
        let mut complaint = String::new();
        loop {
            let answer = self.ask(Method::POST, Some(&gateway.poll())).await;
            let routes = answer
                .and_then(|body| Ok(body.map(|body| serde_json::from_slice(&body)).transpose()?));
            if gateway.hears_node(routes.is_ok()) && routes.is_ok() {
                info!("the node answers");
                complaint.clear();
            }
            match routes {
                Ok(Some(routes)) => gateway.take(routes).await,
                Ok(None) => {}
                Err(error) => {
                    if std::mem::replace(&mut complaint, error.to_string()) != complaint {
                        warn!(
                            error = format!("{error:#}"),
                            "the gateway keeps its last routes"
                        );
                    }
                    tokio::time::sleep(if error.is::<reqwest::Error>() {
                        PAUSE
                    } else {
                        REFUSED_PAUSE
                    })
                    .await;
                }
            }
        }
    }
}

/// Starts the installed binary with this process's arguments. It gets a session of its own, so that
/// it becomes a child of systemd, which then notices its end.
fn start_successor() -> anyhow::Result<()> {
    let own = std::env::current_exe()?;
    let path = own
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"));
    let mut command = std::process::Command::new("setsid");
    command.arg("--fork").arg(path.map_or(&*own, Path::new));
    let status = command.args(std::env::args_os().skip(1)).status();
    anyhow::ensure!(
        status.context("cannot run setsid")?.success(),
        "setsid has failed"
    );
    Ok(())
}

/// Runs until SIGTERM or SIGINT. SIGUSR2 starts a successor, and SIGUSR1 leaves the ports to it.
///
/// # Errors
/// When the configuration has no gateway, or its files or ports cannot be used.
pub async fn run(config: &Config) -> anyhow::Result<()> {
    let own = section(config)?;
    let (mut terminate, mut interrupt) = (
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
    );
    // A closed terminal, or a reload that was meant for the node, must not end all connections.
    let _hangup = signal(SignalKind::hangup())?;
    let (mut retire, mut renew) = (
        signal(SignalKind::user_defined1())?,
        signal(SignalKind::user_defined2())?,
    );
    let node = Node::of(config)?;
    // systemd stops the whole service when its main process ends. That must be neither a
    // predecessor without connections, which ends at once, nor a gateway that cannot read its files.
    let become_main = || systemd::notify(&format!("MAINPID={}", std::process::id()));
    let directory = node.directory(config);
    let gateway = Gateway::take_over(own, &directory, open_files::raise(), become_main)?;
    info!(backend = node.backend, "the gateway runs");
    let successors = async {
        while renew.recv().await.is_some() {
            if let Err(error) = start_successor() {
                warn!(error = format!("{error:#}"), "no new gateway has started");
            }
        }
    };
    let serving = async {
        tokio::select! {
            () = node.follow(&gateway) => {}
            () = successors => {}
            _ = retire.recv() => {}
        }
        info!(
            pid = std::process::id(),
            "this process only serves its open connections from now on"
        );
        gateway.retire().await;
    };
    tokio::select! {
        () = serving => {}
        _ = terminate.recv() => gateway.stop().await,
        _ = interrupt.recv() => gateway.stop().await,
    }
    info!("stopped");
    Ok(())
}

/// Removes the gateway from the federation.
///
/// # Errors
/// When it is running, or the node cannot write the catalog.
pub async fn remove(config: &Config) -> anyhow::Result<()> {
    Node::of(config)?.ask(Method::DELETE, None).await.map(drop)
}
