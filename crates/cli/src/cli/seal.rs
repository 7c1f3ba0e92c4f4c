//! `seal`: seals a namespace, and shows or changes its holders and tokens.

mod holders;
mod restored;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, ValueHint};
use http::Method;
use krake_access::token::hash;
use krake_model::{NodeId, Timestamp};
use krake_seal::seal::{Change, Draft, Holders, ROLES, Seal, Token};
use krake_seal::signed::Signer;
use krake_seal::token;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::args::{Global, duration};
use super::exit::Exit;
use super::login::{entrance, untrusted};
use super::output::{Table, Ui};
use super::pins::{Door, path_of, seal_at, signer};
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use crate::client::{Client, ClientError, Request};

/// How long the first token is valid.
const FIRST_TOKEN_TIME: Duration = Duration::from_secs(365 * 86_400);
const WHAT_IT_DOES: &str = "\
The holders' clusters must enforce NetworkPolicies and admit no privileged pods, and their ingress
controllers must not follow ExternalName Services. A NetworkPolicy of yours can open the namespace.
Every member still reads all but Secrets and user data, can stop applications or run them twice,
and can redirect their public names. docs/trust.md has the details.";

/// Arguments of `seal`.
#[derive(Debug, Args)]
pub struct SealArgs {
    /// The namespace
    #[arg(value_name = "NAMESPACE")]
    name: String,
    /// All holders, separated by commas. On a terminal, ids that are left out are shown to be
    /// confirmed
    #[arg(long, value_name = "SITE=NODE_ID", value_delimiter = ',', value_parser = holder, group = "change")]
    to: Vec<(String, Option<NodeId>)>,
    /// With --to: use the recovery key in this file, because the holders or all tokens are lost
    #[arg(long, value_name = "FILE", requires = "to", value_hint = ValueHint::FilePath)]
    recover: Option<PathBuf>,
    /// With --to: write the recovery key to this new file before anything is sealed, instead of
    /// printing it
    #[arg(long, value_name = "FILE", requires = "to", conflicts_with = "recover", value_hint = ValueHint::FilePath)]
    recovery_file: Option<PathBuf>,
    /// After a restore of the catalog: list the objects that go back, and accept them
    #[arg(long, group = "change")]
    accept: bool,
    /// With --accept: only list them
    #[arg(long, requires = "accept", conflicts_with_all = ["to", "token", "revoke"])]
    dry_run: bool,
    /// With --to: also remove a holder that has applications or data, or readmit one without a
    /// mark. With --accept: also accept objects from before the removal of a holder
    #[arg(long, requires = "change")]
    force: bool,
    /// Print a new token for the user with this name
    #[arg(long, value_name = "NAME", group = "change", requires = "role")]
    token: Option<String>,
    /// The role of that token
    #[arg(long, requires = "token", value_parser = PossibleValuesParser::new(ROLES))]
    role: Option<String>,
    /// How long that token is valid, such as 12h or 30d
    #[arg(long, default_value = "30d", value_parser = duration, value_name = "TIME", requires = "token")]
    ttl: Duration,
    /// Revoke all tokens of the user with this name
    #[arg(long, value_name = "NAME", group = "change")]
    revoke: Option<String>,
}

fn holder(text: &str) -> Result<(String, Option<NodeId>), String> {
    let Some((site, id)) = text.split_once('=') else {
        return Ok((text.trim().to_owned(), None));
    };
    // `krake-node id` prints the site too.
    let id = id
        .strip_prefix(&format!("{site}="))
        .unwrap_or(id)
        .trim()
        .parse();
    let id = id.map_err(
        |_| "this is no whole node id: give the line that `krake-node id` prints at the site, which is SITE=NODE_ID",
    )?;
    Ok((site.trim().to_owned(), Some(id)))
}

fn usage(text: impl Into<String>) -> Report {
    Report::new(Exit::Usage, "usage", text)
}

fn invalid(why: String) -> Failure {
    Report::new(Exit::Invalid, "seal", why).into()
}

fn now() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}

fn valid_for(name: &str, role: &str, time: Duration) -> Token {
    Token {
        name: name.to_owned(),
        role: role.to_owned(),
        expires_at: now().plus_millis(time.as_millis() as i64),
    }
}

fn listed(holders: &Holders) -> String {
    Vec::from_iter(holders.keys().cloned()).join(", ")
}

/// A request to the path of a seal, followed by `rest`.
fn post(namespace: &str, rest: &str, body: &impl Serialize) -> Request {
    Request::write(
        Method::POST,
        path_of(namespace) + rest,
        "application/json",
        json!(body).to_string(),
    )
}

fn write_key(path: &Path, seed: &[u8; 32]) -> Outcome {
    krake_seal::file::write(path, seed).map_err(|error| {
        let help = match error.kind() {
            std::io::ErrorKind::AlreadyExists => "choose another name. If an interrupted run has sealed the namespace with this key, give the file to --recover",
            _ => "choose a file that you can create",
        };
        let text = format!("nothing was sealed, because {} cannot be created: {error}", path.display());
        Report::new(Exit::Invalid, "seal", text).help(help).into()
    })
}

#[derive(Deserialize)]
struct Changed {
    unreached: Vec<String>,
}

async fn send(ui: Ui, client: &Client, request: Request) -> Result<(), ClientError> {
    let Changed { unreached } = client.send(&request).await?.json()?;
    for why in unreached {
        ui.note(&format!(
            "warning: a holder learns of this only later: {why}"
        ));
    }
    Ok(())
}

async fn change(
    ui: Ui,
    client: &Client,
    namespace: &str,
    change: Change,
) -> Result<(), ClientError> {
    let (path, body) = (path_of(namespace), json!(change).to_string());
    send(
        ui,
        client,
        Request::write(Method::PATCH, path, "application/json", body),
    )
    .await
}

/// Whether a write may have been carried out.
fn may_be_done(sent: &Result<(), ClientError>) -> bool {
    let refusal = sent.as_ref().err().and_then(ClientError::refusal);
    refusal.is_none_or(|refusal| refusal.code >= 500)
}

/// The next version of a seal that is lost, with the holders that it keeps.
async fn recovered<'a>(
    session: &Session,
    seal: &Seal,
    recovery: &'a Signer,
    wanted: &Holders,
) -> Outcome<(Draft<'a>, Holders)> {
    let namespace = &session.namespace;
    let draft = seal.draft(recovery).filter(|_| seal.id() == recovery.id());
    let draft =
        draft.ok_or_else(|| untrusted(format!("this is not the recovery key of {namespace}")))?;
    let effect = format!(
        "The catalog says that these were the last holders of {namespace}:\n{}What they have signed will count, and all tokens are revoked",
        Vec::from_iter(
            seal.holders()
                .iter()
                .map(|(site, node)| format!("  {site}={node}\n"))
        )
        .concat()
    );
    session.confirm(&effect).await?;
    let mut kept = wanted.clone();
    kept.retain(|site, _| seal.holders().contains_key(site));
    Ok((draft, kept))
}

/// Signs a seal with the recovery key, which is a new one unless `--recover` gives it. It begins
/// with one holder, whose answer shows that no member has replaced it on the way.
async fn found(
    session: &Session,
    arguments: &SealArgs,
    door: &mut Door<'_>,
    lost: Option<&Seal>,
    wanted: &Holders,
) -> Outcome<Seal> {
    let (ui, namespace, seed) = (session.ui, door.namespace, rand::random());
    let recovery = match &arguments.recover {
        None => Signer::new(&seed),
        Some(file) => {
            let unusable = |error| invalid(format!("{}: {error}", file.display()));
            Signer::new(&krake_seal::file::read(file).map_err(unusable)?)
        }
    };
    let (mut draft, mut holders) = match lost {
        None => (
            Draft::first(&recovery, namespace, rand::random()),
            Holders::new(),
        ),
        Some(lost) => recovered(session, lost, &recovery, wanted).await?,
    };
    if holders.is_empty() {
        holders.extend(wanted.clone().pop_first());
    }
    let tokens = holders
        .values()
        .map(|node| token::new(namespace, node, rand::random()));
    door.token = tokens.take(1).collect();
    let client = door.client(holders.values())?;
    // Fails before anything has changed if this machine does not reach them.
    entrance(&client).await?;
    draft
        .set_holders(holders, rand::random())
        .map_err(invalid)?;
    *draft.tokens() = [(
        hash(&door.token),
        valid_for("admin", ROLES[0], FIRST_TOKEN_TIME),
    )]
    .into();
    let query = if arguments.force { "?force=true" } else { "" };
    let request = post(
        namespace,
        query,
        draft.sign(now()).map_err(invalid)?.signed(),
    );
    let file = arguments.recovery_file.as_deref();
    file.map_or(Ok(()), |file| write_key(file, &seed))?;
    let sent = send(ui, &session.client, request).await;
    let purpose = "opens the namespace when its holders or its tokens are lost";
    match (file, lost.is_none() && may_be_done(&sent)) {
        (Some(file), true) => ui.note(&format!(
            "The recovery key in {} {purpose}. Keep it offline.",
            file.display()
        )),
        (Some(file), false) => drop(std::fs::remove_file(file)),
        (None, true) => {
            ui.note(&format!("This recovery key {purpose}. It is shown once, and a second run with `> FILE` would empty that file, unlike --recovery-file:"));
            ui.out(&token::recovery_text(&seed))?;
        }
        (None, false) => ui.note("This run prints no recovery key."),
    }
    sent?;
    let seal = seal_at(&client, namespace).await?;
    if seal.id() != recovery.id() {
        let text = format!("the holder has another seal of {namespace} than yours");
        return Err(untrusted(text)
            .help("do not use this namespace: choose a new name")
            .into());
    }
    let name = door.remember(&seal, false)?;
    ui.note(&format!(
        "The context {name} has an admin token for a year, and `krakectl -n {namespace}` uses it.\nFor kubectl and Helm: krakectl -n {namespace} config kubeconfig > kubeconfig\n{WHAT_IT_DOES}"
    ));
    Ok(seal)
}

fn show(session: &Session, seal: &Seal) -> Outcome {
    if session.sealed.is_none() {
        session.ui.note(
            "as a node has it that you have not pinned: log in with a token of the namespace",
        );
    }
    let holders = Table::of(seal.holders())
        .column("HOLDER", |(site, _)| site)
        .column("NODE", |(_, node)| node);
    let tokens = Table::of(seal.tokens().values())
        .column("TOKEN OF", |token| &token.name)
        .column("ROLE", |token| &token.role)
        .column("EXPIRES", |token| token.expires_at.to_seconds_string());
    session.ui.out(&format!("{holders}\n{tokens}"))
}

async fn change_tokens(session: &Session, arguments: &SealArgs, seal: &Seal) -> Outcome {
    let (ui, client, namespace) = (session.ui, &session.client, &arguments.name);
    if let Some(name) = &arguments.revoke {
        if seal.tokens().values().all(|token| token.name != *name) {
            let text = format!("{name:?} has no token of {namespace}");
            return Err(Report::new(Exit::NotFound, "not-found", text).into());
        }
        change(ui, client, namespace, Change::Revoke(name.clone())).await?;
        return ui.out(&format!("the tokens of {name} are revoked"));
    }
    let Some((name, role)) = arguments.token.as_ref().zip(arguments.role.as_ref()) else {
        return show(session, seal);
    };
    // A login needs the holder that its token names, so that is the one which answers.
    let nodes = entrance(client).await?.nodes;
    let holder = nodes.iter().filter_map(signer).find(|node| seal.has(node));
    let holder =
        holder.ok_or_else(|| untrusted("the node that answers is no holder".to_owned()))?;
    let new = token::new(namespace, &holder, rand::random());
    let grant = Change::Grant(hash(&new), valid_for(name, role, arguments.ttl));
    change(ui, client, namespace, grant).await?;
    let address = client.current_address();
    ui.note(&format!(
        "{name} logs in with `krakectl login {address} --token-file FILE`, and this token:"
    ));
    ui.out(&new)
}

/// Runs the command.
///
/// # Errors
/// When the namespace is not empty, a holder does not answer, or the user lacks the right.
pub async fn run(global: &Global, ui: Ui, arguments: &SealArgs) -> Outcome {
    let namespace = &arguments.name;
    let global = &Global {
        namespace: Some(namespace.clone()),
        ..global.clone()
    };
    let session = &Session::open(global, ui, arguments.recover.is_none()).await?;
    if arguments.accept {
        return restored::accept(session, arguments).await;
    } else if arguments.to.is_empty() {
        return change_tokens(
            session,
            arguments,
            &seal_at(&session.client, namespace).await?,
        )
        .await;
    }
    if session.sealed.is_some() && arguments.recover.is_some() {
        return Err(
            usage("--recover needs a login at the federation: choose it with --context").into(),
        );
    }
    if session.sealed.is_some() {
        ui.note(&format!(
            "{namespace} is sealed already, so this run prints and writes no recovery key: the one of the first run stays valid."
        ));
    }
    let entrance = entrance(&session.client).await?;
    let wanted = holders::wanted(session, arguments, &entrance).await?;
    let known = std::iter::once(session.client.current_address()).chain(session.client.addresses());
    let mut door = Door {
        global,
        namespace,
        token: session.client.token().unwrap_or_default(),
        known: known.map(str::to_owned).collect(),
        entrance,
    };
    let present = match session.sealed.is_some() || arguments.recover.is_some() {
        true => Some(seal_at(&session.client, namespace).await?),
        false => None,
    };
    let mut lost = holders::check(session, arguments, present.as_ref(), &wanted).await?;
    let seal = match present {
        Some(seal) if session.sealed.is_some() => seal,
        present => {
            let seal = found(session, arguments, &mut door, present.as_ref(), &wanted).await?;
            lost.retain(|_, node| !seal.has(node));
            seal
        }
    };
    let steps = holders::Steps {
        session,
        door,
        seal,
        wanted: &wanted,
        lost,
        force: arguments.force,
    };
    let seal = steps.run().await?;
    ui.note(&format!(
        "{namespace} is sealed to {}",
        listed(seal.holders())
    ));
    Ok(())
}
