//! What every command that talks to a node needs: the client, the namespace and the output.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::apply;
use super::args::{Color, Global};
use super::exit::Exit;
use super::oidc::Login;
use super::output::Ui;
use super::report::{Outcome, Report};
use crate::client::{Client, LogLevel, Tls};
use crate::client::{FederationStatus, Request};
use crate::context::{Context, ContextFile, Sealed};

/// The API socket of a node that was installed from a package.
const SYSTEM_SOCKET: &str = "/run/krake/api.sock";
/// The configuration of a node that was installed from a package.
const SYSTEM_CONFIGURATION: &str = "/etc/krake/node.toml";
/// The address where a node listens by default.
const DEFAULT_SERVER: &str = "http://127.0.0.1:7443";
/// A token file has at most this many bytes.
const TOKEN_BYTES_MAX: u64 = 4096;
/// How often a long command checks whether its login has to be renewed.
const RENEWAL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(20);

/// How long a read may wait without a message.
const EXPLAINED_AFTER: std::time::Duration = std::time::Duration::from_secs(3);
/// How often the node is then asked for the cause. A watch must not ask forever.
const EXPLANATION_TRIES: usize = 15;

/// Whether the user has confirmed an irreversible change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consent {
    /// Confirmed by --yes.
    Given,
    /// There is no terminal. Most commands take a script at its word.
    Assumed,
    /// The user must be asked.
    Open,
    /// A confirmation is needed, but --no-input forbids to ask.
    Missing,
}

impl Consent {
    const fn of(yes: bool, no_input: bool, is_watched: bool) -> Self {
        match (yes, no_input, is_watched) {
            (true, ..) => Self::Given,
            (false, false, false) => Self::Assumed,
            (false, true, _) => Self::Missing,
            (false, false, true) => Self::Open,
        }
    }
}

/// The client, the namespace and the output of a command.
#[derive(Debug)]
pub struct Session {
    /// The output.
    pub ui: Ui,
    /// The client for the nodes.
    pub client: Client,
    /// The namespace of objects that name none.
    pub namespace: String,
    /// Whether the namespace was given as a flag or in KRAKE_NAMESPACE.
    pub namespace_fixed: bool,
    /// Whether irreversible changes are confirmed.
    pub consent: Consent,
    /// The TLS settings of the client.
    pub tls: Tls,
    /// The file of the login from which the client has its token.
    pub login: Option<PathBuf>,
    /// The sealed namespace to whose holders the client is pinned.
    pub sealed: Option<Sealed>,
}

/// The output settings from the flags.
pub fn ui(global: &Global) -> Ui {
    let color = match global.color {
        Color::Auto => anstream::ColorChoice::Auto,
        Color::Always => anstream::ColorChoice::Always,
        Color::Never => anstream::ColorChoice::Never,
    };
    Ui::new(color, global.quiet, global.verbose > 0)
}

/// The path of the context file.
///
/// # Errors
/// When there is no home directory for the default path.
pub fn config_path(global: &Global) -> Outcome<PathBuf> {
    match &global.config {
        Some(path) => Ok(path.clone()),
        None => Ok(ContextFile::default_path()?),
    }
}

/// Whether no federation is configured, such as right after `krakectl` was installed.
pub fn is_unused() -> bool {
    let variables = ["KRAKE_SERVER", "KRAKE_CONTEXT", "KRAKE_CONFIG"];
    let is_named = variables
        .into_iter()
        .any(|name| std::env::var_os(name).is_some());
    let file = ContextFile::default_path().and_then(|path| ContextFile::load(&path));
    !is_named && file.is_ok_and(|file| file.contexts.is_empty())
}

/// Whether this machine's node has its API at `socket`. While the node starts, there is only its
/// configuration to tell.
fn is_served(socket: &str, configuration: &Path) -> bool {
    let names_it = |text: String| {
        toml::from_str::<toml::Table>(&text).is_ok_and(|table| {
            let named = table.get("api").and_then(|api| api.get("socket"));
            named.and_then(toml::Value::as_str) == Some(socket)
        })
    };
    Path::new(socket).exists() || std::fs::read_to_string(configuration).is_ok_and(names_it)
}

fn token_from(path: &Path) -> Outcome<String> {
    let failed = |reason: String| {
        Report::new(
            Exit::Denied,
            "token-file",
            format!("the token file {} cannot be used", path.display()),
        )
        .note(reason)
        .help("the data directory of the first site's node has admin.token; you need permission to read it")
    };
    let metadata = std::fs::metadata(path).map_err(|error| {
        let text = error.to_string();
        failed(
            text.split(" (os error")
                .next()
                .unwrap_or_default()
                .to_lowercase(),
        )
    })?;
    if metadata.len() > TOKEN_BYTES_MAX {
        return Err(failed(format!("it has more than {TOKEN_BYTES_MAX} bytes")).into());
    }
    let text = std::fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
    let token = text.trim();
    if token.is_empty() || !token.chars().all(|c| c.is_ascii_graphic()) {
        return Err(failed("it does not hold one token".to_owned()).into());
    }
    Ok(token.to_owned())
}

/// The token from the flag or the environment. --token-file and KRAKE_TOKEN_FILE share a field, and
/// go before KRAKE_TOKEN.
///
/// # Errors
/// When the file cannot be used.
pub fn given_token(global: &Global) -> Outcome<Option<String>> {
    if let Some(file) = &global.token_file {
        return token_from(file).map(Some);
    }
    let token = std::env::var("KRAKE_TOKEN")
        .ok()
        .filter(|token| !token.is_empty());
    Ok(token.map(|token| token.trim().to_owned()))
}

/// Reads a file with certificates or a key.
///
/// # Errors
/// When it cannot be read.
pub fn read_pem(file: &Path) -> Outcome<Vec<u8>> {
    std::fs::read(file).map_err(|error| {
        let message = format!("cannot read {}: {error}", file.display());
        Report::new(Exit::Invalid, "certificate-file", message).into()
    })
}

fn tls_of(global: &Global, context: Option<&Context>, path: &Path) -> Outcome<Tls> {
    let context = context.cloned().unwrap_or_default();
    let read = |file: Option<PathBuf>| {
        file.map(|file| read_pem(&path.with_file_name(file)))
            .transpose()
    };
    let (authorities, server_name) =
        match global.ca_file.as_ref().filter(|_| context.sealed.is_none()) {
            Some(file) => (Some(read_pem(file)?), None),
            None => (read(context.ca_file)?, context.tls_server_name),
        };
    Ok(Tls {
        authorities,
        server_name,
        identity: read(context.client_certificate_file)?,
        is_blind: false,
    })
}

impl Session {
    /// Creates a session from flags, environment and contexts, in this order.
    ///
    /// # Errors
    /// When one of them is invalid.
    pub async fn new(global: &Global, ui: Ui) -> Outcome<Self> {
        Self::open(global, ui, true).await
    }

    /// The same. If it `follows_seals`, a sealed namespace gets its own context.
    ///
    /// # Errors
    /// When a flag, a variable or a context is invalid.
    pub async fn open(global: &Global, ui: Ui, follows_seals: bool) -> Outcome<Self> {
        let named = global.config.is_some() || global.context.is_some();
        let path = match config_path(global) {
            Ok(path) => Some(path),
            Err(failure) if named => return Err(failure),
            Err(_) => None,
        };
        let file = path.as_deref().map(ContextFile::load).transpose()?;
        let (file, path) = (file.unwrap_or_default(), path.unwrap_or_default());
        let mut context = file
            .select(global.context.as_deref(), &path)?
            .map(|(_, context)| context);
        let mut servers = match context {
            _ if !global.server.is_empty() => global.server.clone(),
            Some(context) if !context.servers.is_empty() => context.servers.clone(),
            _ if is_served(SYSTEM_SOCKET, Path::new(SYSTEM_CONFIGURATION)) => {
                vec![format!("unix://{SYSTEM_SOCKET}")]
            }
            _ => vec![DEFAULT_SERVER.to_owned()],
        };
        let namespace = global
            .namespace
            .clone()
            .or_else(|| context.and_then(|context| context.namespace.clone()));
        let mut seals = file.sealed_at(&servers);
        if follows_seals {
            context = namespace
                .as_deref()
                .and_then(|own| seals.remove(own))
                .or(context);
        }
        let sealed = context.and_then(|context| context.sealed.clone());
        if let Some((own, sealed)) = context.zip(sealed.as_ref()) {
            seals.remove(sealed.namespace.as_str());
            servers.retain(|one| own.servers.contains(one));
            if servers.is_empty() || global.server.is_empty() {
                servers.clone_from(&own.servers);
            }
        }
        let (mut token, mut login) = (given_token(global)?, None);
        if let (None, Some(context)) = (&token, context) {
            token = context
                .token_path(&path)
                .map(|file| token_from(&file))
                .transpose()?;
            let file = context.login_file.as_ref().filter(|_| token.is_none());
            login = file.map(|file| path.with_file_name(file));
        }
        if let Some(file) = &login {
            token = Some(Login::current(file).await?.id_token);
        }
        if let Some((of, _)) = token.as_deref().and_then(krake_seal::token::read)
            && sealed.as_ref().is_none_or(|sealed| sealed.namespace != of)
        {
            let text = format!("this token goes only to the holders of the sealed namespace {of}");
            let help = format!(
                "log in with it at any node, `krakectl login URL --token-file FILE`, or give `-n {of}`"
            );
            return Err(Report::new(Exit::Denied, "untrusted", text)
                .help(help)
                .into());
        }
        let tls = tls_of(global, context, &path)?;
        let is_watched = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        let client = Client::with_tls(servers, token, &tls)?
            .with_timeout(global.request_timeout)
            .shunning(seals.into_keys().map(str::to_owned).collect())
            .with_log(Arc::new(move |level, text| {
                if level == LogLevel::Notice || ui.verbose {
                    ui.note(text);
                }
            }));
        Ok(Self {
            ui,
            client,
            namespace: namespace.unwrap_or_else(|| "default".to_owned()),
            namespace_fixed: global.namespace.is_some(),
            consent: Consent::of(global.yes, global.no_input, is_watched),
            tls,
            login,
            sealed,
        })
    }

    /// Renews the login while a command runs. Never ends.
    pub async fn keep_login<T>(&self) -> T {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            // If this fails, the next request says that the login has ended.
            if let Some(file) = &self.login
                && let Ok(login) = Login::current(file).await
            {
                self.client.set_token(login.id_token);
            }
        }
    }

    /// Runs a consistent read, and says so if it waits for a quorum.
    pub async fn explaining<T>(&self, read: impl Future<Output = T>) -> T {
        let explain = async {
            tokio::time::sleep(EXPLAINED_AFTER).await;
            // A node may need a few seconds more to miss the others.
            for _ in 0..EXPLANATION_TRIES {
                let answer = self.client.send(&Request::get("/v1/status").quiet()).await;
                if let Ok(status) = answer.and_then(|one| one.json::<FederationStatus>())
                    && (status.without_quorum().next().is_some()
                        || status.groups.iter().any(|one| one.leader.is_none()))
                {
                    self.ui.note(&format!("{} has no quorum for this read; still trying. `--consistency local` shows its last known state", status.served_by));
                    break;
                }
                tokio::time::sleep(EXPLAINED_AFTER / 3).await;
            }
            std::future::pending().await
        };
        tokio::select! {
        done = read => done,
        never = explain => never,
        }
    }

    /// Whether [`Self::confirm`] depends on an answer, or fails for want of one.
    pub const fn asks(&self) -> bool {
        !matches!(self.consent, Consent::Given | Consent::Assumed)
    }

    /// Asks the user to confirm `effect`, which is irreversible.
    ///
    /// # Errors
    /// When the user does not confirm.
    pub async fn confirm(&self, effect: &str) -> Outcome {
        match self.consent {
            Consent::Assumed => Ok(()),
            _ => self.confirm_expressly(effect).await,
        }
    }

    /// Like [`Self::confirm`], but a script needs --yes.
    ///
    /// # Errors
    /// When the user does not confirm.
    pub async fn confirm_expressly(&self, effect: &str) -> Outcome {
        let report = |message: String| Report::new(Exit::Cancelled, "cancelled", message);
        match self.consent {
            Consent::Given => Ok(()),
            Consent::Missing | Consent::Assumed => {
                let report = report(format!("{effect}; this needs a confirmation"));
                Err(report.help("confirm with --yes or KRAKE_YES=1").into())
            }
            Consent::Open => {
                self.ui.ask(&format!("{effect}. Continue? [y/N] "));
                let answer = apply::blocking(|| {
                    let mut answer = String::new();
                    // An input that cannot be read is not a yes.
                    let _ = std::io::stdin().read_line(&mut answer);
                    Ok(answer)
                });
                match answer.await?.trim().to_lowercase().as_str() {
                    "y" | "yes" => Ok(()),
                    _ => Err(report("cancelled: nothing was changed".to_owned()).into()),
                }
            }
        }
    }

    /// Prints which node answered, and how many sites it hears. If it does not hear all of them,
    /// this is a warning, which scripts get, too.
    pub fn footer(&self) {
        let view = self.client.view();
        let is_partial = view.is_partial();
        let Some(site) = view.served_by.filter(|_| self.ui.terminal || is_partial) else {
            return;
        };
        let mut text = format!("view of {site}");
        if let Some(age) = view.age {
            text = format!("{text}, {age}");
        }
        if let Some((heard, members)) = view.coverage {
            let dot = if self.ui.look.unicode { " ·" } else { "," };
            text = format!("{text}{dot} {heard}/{members} sites");
        }
        if is_partial {
            let missing = view.coverage.map_or(0, |(heard, members)| members - heard) as usize;
            let sites = match (
                view.unheard.join(", "),
                missing.saturating_sub(view.unheard.len()),
            ) {
                (named, 0) => named,
                (named, more) if named.is_empty() => format!("{more} of them"),
                (named, more) => format!("{named} and {more} more"),
            };
            (self.ui).note(&format!("warning: {text}; no contact with {sites}"));
        } else {
            self.ui.note_in(anstyle::Style::new().dimmed(), &text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_asked_at_its_socket_also_while_it_starts() {
        let directory = tempfile::tempdir().unwrap();
        let configuration = directory.path().join("node.toml");
        let socket = directory.path().join("api.sock");
        let served = || is_served(socket.to_str().unwrap(), &configuration);
        assert!(!served());
        let named = format!("[api]\nsocket = \"{}\"\n", socket.display());
        for other in [
            named.replace("socket =", "# socket ="),
            named.replace("api.sock", "api.socket"),
        ] {
            std::fs::write(&configuration, &other).unwrap();
            assert!(!served(), "{other}");
        }
        std::fs::write(&configuration, named).unwrap();
        assert!(served());
        std::fs::remove_file(&configuration).unwrap();
        std::fs::write(&socket, "").unwrap();
        assert!(served());
    }

    #[test]
    fn only_somebody_at_a_terminal_is_asked() {
        assert_eq!(Consent::of(false, false, true), Consent::Open);
        assert_eq!(Consent::of(false, false, false), Consent::Assumed);
        for is_watched in [true, false] {
            assert_eq!(Consent::of(true, false, is_watched), Consent::Given);
            assert_eq!(Consent::of(true, true, is_watched), Consent::Given);
            assert_eq!(Consent::of(false, true, is_watched), Consent::Missing);
        }
    }
}
