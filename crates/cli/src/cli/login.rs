//! `login`, and the kubeconfig that goes with it.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, ValueEnum, ValueHint};
use krake_access::identity::{ENTRANCE_PATH, Entrance, SERVER_NAME, is_loopback};
use krake_access::rbac::Grant;
use krake_access::roles;
use serde::Deserialize;
use serde_json::{Value, json};

use super::args::Global;
use super::exit::Exit;
use super::oidc::Login;
use super::output::{Ui, to_yaml};
use super::pins::{Door, only};
use super::report::{Failure, Outcome, Report};
use super::session::{self, Session, read_pem};
use super::terminal::Mode;
use crate::client::{Client, ClientError, Request, Tls};
use crate::context::{Context, ContextFile, write_private};

/// Arguments of `login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Any node of the federation, as https://HOST:PORT
    #[arg(value_name = "URL")]
    url: String,
    /// Trust the federation if one of its nodes has this fingerprint; `krakectl user invitation`
    /// prints one
    #[arg(long, value_name = "HEX")]
    fingerprint: Option<String>,
    /// The OpenID provider, if the federation has several
    #[arg(long, value_name = "NAME")]
    issuer: Option<String>,
    /// How to log in at the OpenID provider [default: browser on a desktop, else device]
    #[arg(long, value_enum)]
    flow: Option<Flow>,
    /// Log in with this certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "client_key", value_hint = ValueHint::FilePath)]
    client_certificate: Option<PathBuf>,
    /// The key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "client_certificate", value_hint = ValueHint::FilePath)]
    client_key: Option<PathBuf>,
    /// Ask for a token, although the federation has an OpenID provider
    #[arg(long, conflicts_with_all = ["issuer", "flow", "client_certificate"])]
    token: bool,
}

/// A way to log in at an OpenID provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Flow {
    /// In a browser on this machine.
    Browser,
    /// With a code, in a browser on any device.
    Device,
}

/// The answer of `/v1/whoami`.
#[derive(Debug, Deserialize)]
pub struct Identity {
    name: String,
    unlimited: bool,
    roles: Vec<Grant>,
}

impl Identity {
    /// Asks a node.
    ///
    /// # Errors
    /// When no node answers, or the credentials are refused.
    pub async fn of(client: &Client) -> Result<Self, ClientError> {
        client.send(&Request::get("/v1/whoami")).await?.json()
    }

    /// The namespaces in which the user has a role.
    pub fn namespaces(&self) -> Vec<&str> {
        let all = self.roles.iter().map(|grant| grant.namespace.as_str());
        let mut all: Vec<&str> = all.filter(|namespace| !namespace.is_empty()).collect();
        all.dedup();
        all
    }

    /// The sites that the user operates.
    pub fn sites(&self) -> Vec<&str> {
        let prefix = roles::of_site("");
        let all = self.roles.iter();
        all.filter_map(|grant| grant.role.strip_prefix(&prefix))
            .collect()
    }

    fn rights(&self) -> String {
        let roles = self.roles.iter().filter(|grant| grant.role != roles::BASIC);
        let roles = roles.map(|Grant { namespace, role }| match namespace.as_str() {
            "" => format!("  {role} in the whole federation"),
            _ => format!("  {role} in the namespace {namespace}"),
        });
        match roles.collect::<Vec<_>>().join("\n") {
            _ if self.unlimited => "You may do everything.".to_owned(),
            none if none.is_empty() => format!(
                "You have no role yet. An administrator gives you one with:\n  krakectl user grant {} --role edit --namespace NAMESPACE",
                self.name
            ),
            roles => format!("Your roles:\n{roles}"),
        }
    }
}

/// What a client needs to log in, as the first node that answers has it.
///
/// # Errors
/// When no node answers.
pub async fn entrance(client: &Client) -> Result<Entrance, ClientError> {
    client.send(&Request::get(ENTRANCE_PATH)).await?.json()
}

/// The CAs of all its nodes.
pub fn authorities(entrance: &Entrance) -> String {
    let nodes = entrance.nodes.iter();
    nodes
        .map(|(_, api)| api.certificate_authority.as_str())
        .collect()
}

/// Settings that trust these CAs of nodes, at any address.
pub fn trusting(authorities: &str) -> Tls {
    Tls {
        authorities: Some(authorities.into()),
        server_name: Some(SERVER_NAME.to_owned()),
        ..Tls::default()
    }
}

/// The error for a node that is not the one that the user means.
pub fn untrusted(message: String) -> Report {
    Report::new(Exit::Denied, "untrusted", message)
}

/// The addresses of its nodes, for a user who reaches one at `url`. The loopback address of another
/// machine is of no use.
pub fn addresses(entrance: &Entrance, url: &str) -> Vec<String> {
    let all = entrance.nodes.iter().flat_map(|(_, api)| api.urls.clone());
    all.filter(|other| is_loopback(url) || !is_loopback(other))
        .collect()
}

/// The path of a file of a context, relative to the context file.
fn file_of(context: &str, ending: &str) -> PathBuf {
    format!("logins/{}.{ending}", crate::client::encode(context)).into()
}

/// Writes a file of the context with this name, and returns its path in the context file.
///
/// # Errors
/// When it cannot be written.
pub fn store((path, name): (&Path, &str), ending: &str, bytes: &[u8]) -> Outcome<Option<PathBuf>> {
    let own = file_of(name, ending);
    write_private(&path.with_file_name(&own), bytes)?;
    Ok(Some(own))
}

async fn ask(ui: Ui, question: &str, mode: Option<Mode>) -> Outcome<String> {
    ui.ask(question);
    let answer = super::apply::blocking(|| Ok(std::io::stdin().lines().next().transpose()?));
    let answer = answer.await?.unwrap_or_default();
    if mode.is_some() {
        ui.ask("\n");
    }
    Ok(answer.trim().to_owned())
}

/// Reads the entrance over a connection that is known to lead to the federation. No credentials
/// exist yet.
async fn first_contact(
    global: &Global,
    ui: Ui,
    url: &str,
    given: Option<&str>,
) -> Outcome<Entrance> {
    let read = async |urls: &[String], tls: &Tls| {
        entrance(&Client::with_tls(urls, None, tls)?.with_timeout(global.request_timeout)).await
    };
    let (here, blind) = (
        [url.to_owned()],
        Tls {
            is_blind: true,
            ..Tls::default()
        },
    );
    // Such a token names the node to trust.
    if session::given_token(global)?.is_some_and(|one| krake_seal::token::read(&one).is_some()) {
        return Ok(read(&here, &blind).await?);
    }
    let fingerprint = match given {
        Some(given) => given.to_lowercase(),
        None => {
            let authorities = global.ca_file.as_deref().map(read_pem).transpose()?;
            match read(
                &here,
                &Tls {
                    authorities,
                    ..Tls::default()
                },
            )
            .await
            {
                Err(error) if global.ca_file.is_some() => return Err(error.into()),
                Err(_) => {}
                Ok(entrance) => return Ok(entrance),
            }
            let claimed = read(&here, &blind).await?;
            let own = claimed
                .nodes
                .first()
                .map(|(_, api)| api.fingerprint())
                .unwrap_or_default();
            let unknown = format!(
                "the certificate of {url} is not signed for this name by a CA that this machine trusts"
            );
            let question = format!(
                "{unknown}.\nIts fingerprint is {own}.\nIs that one which your administrator has told you? [y/N] "
            );
            let may_ask = std::io::stdin().is_terminal() && !global.no_input;
            if !may_ask
                || !matches!(
                    &*ask(ui, &question, None).await?.to_lowercase(),
                    "y" | "yes"
                )
            {
                let help = "give --fingerprint, which an administrator gets with `krakectl user invitation`, or --ca-file";
                return Err(untrusted(unknown).help(help).into());
            }
            own
        }
    };
    let claimed = read(&here, &blind).await?;
    let mut nodes = claimed.nodes.iter().map(|(_, api)| api);
    let Some(pinned) = nodes.find(|api| api.fingerprint() == fingerprint) else {
        let message = format!("no node behind {url} has the fingerprint {fingerprint}");
        return Err(untrusted(message)
            .help("check both with your administrator")
            .into());
    };
    // Only the node with that CA is believed. It says which others there are.
    let urls = [&here[..], &pinned.urls].concat();
    Ok(read(&urls, &trusting(&pinned.certificate_authority)).await?)
}

/// What the user shows to nodes.
enum Credential {
    Token(String),
    Certificate(Vec<u8>),
    Oidc(Box<Login>),
}

async fn credential(
    global: &Global,
    ui: Ui,
    arguments: &LoginArgs,
    entrance: &Entrance,
) -> Outcome<Credential> {
    let given = session::given_token(global)?;
    if let Some(token) = given
        .clone()
        .filter(|one| krake_seal::token::read(one).is_some())
    {
        return Ok(Credential::Token(token));
    }
    if let Some((certificate, key)) = arguments
        .client_certificate
        .as_ref()
        .zip(arguments.client_key.as_ref())
    {
        return Ok(Credential::Certificate(
            [read_pem(certificate)?, read_pem(key)?].join(&b'\n'),
        ));
    }
    let is_for_issuer = arguments.issuer.is_some() || arguments.flow.is_some();
    if let (Some(token), false) = (given, is_for_issuer) {
        return Ok(Credential::Token(token));
    }
    if arguments.token || entrance.issuers.is_empty() && !is_for_issuer {
        let token = match global.no_input {
            true => String::new(),
            false => ask(ui, "Token: ", Mode::without_echo()).await?,
        };
        let missing = Report::new(Exit::Denied, "login", "a token is needed");
        let help = "an administrator makes one with `krakectl user create`; give it with --token-file or KRAKE_TOKEN";
        return match token.is_empty() {
            true => Err(missing.help(help).into()),
            false => Ok(Credential::Token(token)),
        };
    }
    let issuers = entrance.issuers.iter();
    let wanted: Vec<_> = issuers
        .filter(|(name, _)| arguments.issuer.as_ref().is_none_or(|one| one == name))
        .collect();
    let [(_, issuer)] = wanted[..] else {
        let names: Vec<&str> = entrance
            .issuers
            .iter()
            .map(|(name, _)| name.as_str())
            .collect();
        let message = format!(
            "choose one of the federation's OpenID providers with --issuer; it has [{}]",
            names.join(", ")
        );
        return Err(Report::new(Exit::Usage, "usage", message).into());
    };
    let has_desktop = ["BROWSER", "DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    let in_browser = arguments
        .flow
        .map_or(has_desktop, |flow| flow == Flow::Browser);
    Ok(Credential::Oidc(Box::new(
        Login::begin(issuer, in_browser, ui).await?,
    )))
}

/// `login`.
///
/// # Errors
/// When the node cannot be trusted or reached, or refuses the credentials. Nothing is stored then.
pub async fn run(global: &Global, ui: Ui, arguments: &LoginArgs) -> Outcome {
    let given = arguments.url.trim_end_matches('/');
    let url = match given.split_once("://") {
        None => format!("https://{given}"),
        Some(("https", _)) => given.to_owned(),
        Some(_) => {
            return Err(Report::new(
                Exit::Usage,
                "usage",
                "a login needs TLS: write https://HOST:PORT",
            )
            .into());
        }
    };
    let path = session::config_path(global)?;
    let mut file = ContextFile::load(&path)?;
    let entrance = first_contact(global, ui, &url, arguments.fingerprint.as_deref()).await?;
    let others = addresses(&entrance, &url)
        .into_iter()
        .filter(|other| *other != url);
    let servers: Vec<String> = std::iter::once(url.clone()).chain(others).collect();
    let credential = credential(global, ui, arguments, &entrance).await?;
    if let Credential::Token(token) = &credential
        && let Some((namespace, holder)) = krake_seal::token::read(token)
    {
        let door = Door {
            global,
            namespace,
            token: token.clone(),
            entrance,
            known: servers,
        };
        let (client, name) = door.log_in(&holder).await?;
        ui.out(&format!(
            "Logged in to the sealed namespace {namespace}.\n{}",
            Identity::of(&client).await?.rights()
        ))?;
        ui.note(&format!("The context {name} has only its holders. For kubectl: krakectl config kubeconfig > kubeconfig"));
        return Ok(());
    }
    let mut tls = trusting(&authorities(&entrance));
    let token = match &credential {
        Credential::Token(token) => Some(token.clone()),
        Credential::Oidc(login) => Some(login.id_token.clone()),
        Credential::Certificate(pem) => {
            tls.identity = Some(pem.clone());
            None
        }
    };
    let identity = Identity::of(&Client::with_tls(&servers, token, &tls)?).await?;
    let name = global.context.clone();
    let name = name.unwrap_or_else(|| format!("{}@{}", identity.name, entrance.federation));
    let store = |ending: &str, bytes: &[u8]| store((&path, &name), ending, bytes);
    let mut context = Context {
        namespace: global
            .namespace
            .clone()
            .or(identity.namespaces().first().map(|one| (*one).to_owned())),
        ca_file: store("ca.crt", authorities(&entrance).as_bytes())?,
        tls_server_name: tls.server_name,
        servers,
        ..Context::default()
    };
    match credential {
        Credential::Token(token) => context.token_file = store("token", token.as_bytes())?,
        Credential::Certificate(pem) => context.client_certificate_file = store("pem", &pem)?,
        Credential::Oidc(login) => {
            let own = file_of(&name, "json");
            login.save(&path.with_file_name(&own))?;
            context.login_file = Some(own);
        }
    }
    let count = context.servers.len();
    file.contexts.insert(name.clone(), context);
    file.current_context = Some(name.clone());
    file.save(&path)?;
    ui.out(&format!(
        "Logged in to {} as {}.\n{}",
        entrance.federation,
        identity.name,
        identity.rights()
    ))?;
    ui.note(&format!("The context {name} has {count} addresses of nodes. For kubectl: krakectl config kubeconfig > kubeconfig"));
    Ok(())
}

/// `config credential`: the token of a login, as kubectl expects it from a plugin.
///
/// # Errors
/// When the login has ended and cannot be renewed.
pub async fn print_credential(ui: Ui, file: &Path) -> Outcome {
    let login = Login::current(file).await?;
    let end = jiff::Timestamp::from_second(login.end()).unwrap_or_default();
    let status = json!({"token": login.id_token, "expirationTimestamp": end});
    let credential =
        json!({"apiVersion": EXEC_VERSION, "kind": "ExecCredential", "status": status});
    ui.out(&credential.to_string())
}

const EXEC_VERSION: &str = "client.authentication.k8s.io/v1";

fn user_of(session: &Session) -> Outcome<Value> {
    if let Some(file) = &session.login {
        let arguments = json!(["config", "credential", std::path::absolute(file)?]);
        let plugin = json!({"apiVersion": EXEC_VERSION, "interactiveMode": "Never",
            "command": std::env::current_exe()?, "args": arguments});
        return Ok(json!({"exec": plugin}));
    }
    match (session.client.token(), &session.tls.identity) {
        (Some(token), _) => Ok(json!({"token": token})),
        (None, Some(pem)) => {
            let both = STANDARD.encode(pem);
            Ok(json!({"client-certificate-data": both, "client-key-data": both}))
        }
        (None, None) => Err(Failure::from(
            Report::new(
                Exit::Denied,
                "login",
                "a kubeconfig needs credentials, and the socket has none",
            )
            .help("log in with `krakectl login`, or give --token-file"),
        )),
    }
}

/// `config kubeconfig`. A kubeconfig names one server, so it gets a context for each node.
///
/// # Errors
/// When no node answers, or there are no credentials.
pub async fn kubeconfig(session: &Session, shared: Option<&str>) -> Outcome {
    session
        .ui
        .out(&to_yaml(&kubeconfig_of(session, shared).await?))
}

/// The kubeconfig of a session. Its first cluster is that of the current context.
///
/// # Errors
/// When no node answers, or there are no credentials.
pub async fn kubeconfig_of(session: &Session, shared: Option<&str>) -> Outcome<Value> {
    let user = user_of(session)?;
    let name = Identity::of(&session.client).await?.name;
    let mut entrance = entrance(&session.client).await?;
    if let Some(sealed) = &session.sealed {
        entrance = only(&entrance, sealed.holders.values());
    }
    let federation = &entrance.federation;
    let nodes = entrance.nodes.iter();
    let nodes = nodes.filter_map(|(site, api)| {
        Some((format!("{federation}-{site}"), api.urls.first()?.clone()))
    });
    let shared = shared.map(|host| {
        (
            federation.clone(),
            format!("https://{}", host.trim_start_matches("https://")),
        )
    });
    let servers: Vec<(String, String)> = shared.into_iter().chain(nodes).collect();
    let (trusted, user_name) = (
        STANDARD.encode(authorities(&entrance) + &entrance.loopback_authority),
        format!("{name}@{federation}"),
    );
    let clusters = servers.iter().map(|(name, url)| {
        json!({"name": name, "cluster": {"server": url, "tls-server-name": SERVER_NAME, "certificate-authority-data": trusted}})
    });
    let contexts = servers.iter().map(|(name, _)| {
        json!({"name": name, "context": {"cluster": name, "user": user_name, "namespace": session.namespace}})
    });
    Ok(json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": clusters.collect::<Vec<_>>(),
        "contexts": contexts.collect::<Vec<_>>(),
        "users": [{"name": user_name, "user": user}],
        "current-context": servers.first().map(|(name, _)| name),
    }))
}
