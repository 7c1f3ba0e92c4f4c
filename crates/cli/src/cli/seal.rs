//! `seal`: seals a namespace, and shows or changes its holders and tokens.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, ValueHint};
use http::Method;
use krake_access::identity::Entrance;
use krake_access::token::hash;
use krake_model::{NodeId, Timestamp};
use krake_seal::seal::{Change, Draft, Holders, ROLES, Seal, Token};
use krake_seal::signed::Signer;
use krake_seal::token;
use serde::Deserialize;
use serde_json::json;

use super::args::{Global, duration};
use super::exit::Exit;
use super::login::{entrance, untrusted};
use super::output::{Table, Ui};
use super::pins::{Door, path_of, seal_at, signer};
use super::report::{Failure, Outcome, Report};
use super::session::{Consent, Session};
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
    /// With --to: also remove a holder at which an application runs
    #[arg(long, requires = "to")]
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
    let id = id.trim().parse();
    let id = id.map_err(
        |_| "this is no whole node id: the site's operator gets it with `krake-node id`",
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

/// The holders that `--to` names. An id counts if the user has given it, pinned it or confirmed it.
async fn wanted(session: &Session, arguments: &SealArgs, entrance: &Entrance) -> Outcome<Holders> {
    let (mut all, mut unconfirmed) = (Holders::new(), String::new());
    for (site, given) in &arguments.to {
        let pinned = session
            .sealed
            .as_ref()
            .and_then(|own| own.holders.get(site));
        let member = entrance.nodes.iter().find(|(name, _)| name == site);
        let node = match (given.or(pinned.copied()), member.map(signer)) {
            (Some(node), claimed) if pinned == Some(&node) || claimed == Some(Some(node)) => node,
            (_, None) => {
                let sites = Vec::from_iter(entrance.nodes.iter().map(|(name, _)| name.as_str()));
                let text = format!(
                    "the federation has no site {site:?}: it has {}",
                    sites.join(", ")
                );
                return Err(Report::new(Exit::NotFound, "unknown-site", text).into());
            }
            (_, Some(None)) => {
                let text = format!("{site} has not signed its address: upgrade its krake-node");
                return Err(Report::new(Exit::Conflict, "level", text).into());
            }
            (Some(node), Some(Some(claimed))) => {
                let text = format!("the federation has the node {claimed} for {site}, not {node}");
                return Err(untrusted(text).help("ask the site's operator").into());
            }
            (None, Some(Some(claimed))) => {
                unconfirmed += &format!("  {site}={claimed}\n");
                claimed
            }
        };
        all.insert(site.clone(), node);
    }
    if !unconfirmed.is_empty() {
        if session.consent != Consent::Open {
            let help = "write SITE=NODE_ID: each operator gets its id with `krake-node id`";
            return Err(usage("--to lacks the id of a node").help(help).into());
        }
        let effect = format!(
            "The catalog has these ids, and any member can write it:\n{unconfirmed}Each must be the one that its operator has told you"
        );
        session.confirm(&effect).await?;
    }
    Ok(all)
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

/// Adds the wanted holders whose names are free, one by one. Each has to answer.
async fn add(ui: Ui, door: &Door<'_>, mut seal: Seal, wanted: &Holders) -> Outcome<Seal> {
    let client = door.client(seal.holders().values())?;
    for (site, node) in wanted {
        if !seal.holders().contains_key(site) {
            change(
                ui,
                &client,
                door.namespace,
                Change::Add(site.clone(), *node),
            )
            .await?;
            seal = seal_at(&client, door.namespace).await?;
            door.remember(&seal, false)?;
        }
    }
    Ok(seal)
}

/// Makes the wanted sites the holders. A holder that goes is not asked, and sees no new token.
async fn set_holders(
    (session, mut door): (&Session, Door<'_>),
    seal: Seal,
    wanted: &Holders,
    force: bool,
) -> Outcome<Seal> {
    let (ui, namespace) = (session.ui, door.namespace);
    let seal = add(ui, &door, seal, wanted).await?;
    let is_wanted = |(site, node): &(String, NodeId)| wanted.get(site) == Some(node);
    let (staying, going): (Holders, Holders) =
        seal.holders().clone().into_iter().partition(is_wanted);
    if going.is_empty() {
        return Ok(seal);
    }
    let Some(first) = staying.values().next() else {
        return Err(usage("one holder must stay: add another site first, or use --recover").into());
    };
    let effect = format!(
        "Removing {} revokes all tokens of {namespace}, and replaces yours",
        listed(&going)
    );
    session.confirm(&effect).await?;
    let (client, new) = (
        door.client(staying.values())?,
        token::new(namespace, first, rand::random()),
    );
    let removal = Change::Remove {
        sites: going.keys().cloned().collect(),
        hash: hash(&new),
        force,
    };
    let sent = change(ui, &client, namespace, removal).await;
    if sent.is_err() && may_be_done(&sent) {
        ui.out(&format!(
            "If your token is refused from now on, log in with this one: {new}"
        ))?;
    }
    sent?;
    client.set_token(new.clone());
    door.token = new;
    let seal = seal_at(&client, namespace).await.inspect_err(|_| {
        let _ = ui.out(&format!("Log in with your new token: {}", door.token));
    })?;
    door.remember(&seal, false)?;
    ui.note(&format!(
        "{} has seen all Secrets: change them. Give the other users new tokens.",
        listed(&going)
    ));
    add(ui, &door, seal, wanted).await
}

/// The next version of a seal that is lost, with the holders that it keeps.
async fn recovered<'a>(
    session: &Session,
    recovery: &'a Signer,
    wanted: &Holders,
) -> Outcome<(Draft<'a>, Holders)> {
    let namespace = &session.namespace;
    let seal = seal_at(&session.client, namespace).await?;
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
    kept.retain(|site, node| seal.holders().get(site) == Some(node));
    Ok((draft, kept))
}

/// Signs a seal with the recovery key, which is a new one unless `--recover` gives it. It begins
/// with one holder, whose answer shows that no member has replaced it on the way.
async fn found(
    session: &Session,
    arguments: &SealArgs,
    door: &mut Door<'_>,
    wanted: &Holders,
) -> Outcome<Seal> {
    let (ui, namespace, seed) = (session.ui, door.namespace, rand::random());
    let recovery = match &arguments.recover {
        None => Signer::new(&seed),
        Some(file) => {
            let unusable =
                |why: &dyn std::fmt::Display| invalid(format!("{}: {why}", file.display()));
            let bytes = std::fs::read(file).map_err(|error| unusable(&error))?;
            let why = "it has no whole recovery key, which begins with `krake-recovery-`";
            token::recovery_key(&bytes).ok_or_else(|| unusable(&why))?
        }
    };
    let (mut draft, mut holders) = match &arguments.recover {
        None => (
            Draft::first(&recovery, namespace, rand::random()),
            Holders::new(),
        ),
        Some(_) => recovered(session, &recovery, wanted).await?,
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
    let body = json!(draft.sign(now()).map_err(invalid)?.signed()).to_string();
    let request = Request::write(Method::POST, path_of(namespace), "application/json", body);
    let sent = send(ui, &session.client, request).await;
    if arguments.recover.is_none() && may_be_done(&sent) {
        ui.note("This recovery key opens the namespace when its holders or its tokens are lost. It is shown once:");
        ui.out(&token::recovery_text(&seed))?;
    }
    match sent {
        Err(error) if error.is_not_found() => {
            let text = "the node that answers runs an older krake-node: upgrade every node first";
            return Err(Report::new(Exit::Conflict, "level", text).into());
        }
        sent => sent?,
    }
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
    if arguments.to.is_empty() {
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
    let entrance = entrance(&session.client).await?;
    let wanted = wanted(session, arguments, &entrance).await?;
    let known = std::iter::once(session.client.current_address()).chain(session.client.addresses());
    let mut door = Door {
        global,
        namespace,
        token: session.client.token().unwrap_or_default(),
        known: known.map(str::to_owned).collect(),
        entrance,
    };
    let seal = match session.sealed {
        Some(_) => seal_at(&session.client, namespace).await?,
        None => found(session, arguments, &mut door, &wanted).await?,
    };
    let seal = set_holders((session, door), seal, &wanted, arguments.force).await?;
    ui.note(&format!(
        "{namespace} is sealed to {}",
        listed(seal.holders())
    ));
    Ok(())
}
