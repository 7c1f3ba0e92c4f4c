//! `seal --to`: checks the wanted holders, and then adds, readmits and removes sites.

use std::collections::BTreeMap;

use krake_access::identity::Entrance;
use krake_access::token::hash;
use krake_model::NodeId;
use krake_seal::recovery::{Checked, SiteState};
use krake_seal::seal::{Change, Holders, Seal};
use krake_seal::token;
use serde::Deserialize;

use super::{SealArgs, change, listed, may_be_done, post, usage};
use crate::cli::exit::Exit;
use crate::cli::login::untrusted;
use crate::cli::pins::{Door, seal_at, signer};
use crate::cli::report::{Outcome, Report};
use crate::cli::session::{Consent, Session};

/// The holders that `--to` names. An id counts if the user has given it, pinned it or confirmed it.
pub(super) async fn wanted(
    session: &Session,
    arguments: &SealArgs,
    entrance: &Entrance,
) -> Outcome<Holders> {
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
            let help = "write SITE=NODE_ID: each operator gets its id with `krake-node id`. If the namespace is sealed already, log in with its token, or choose its --context";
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
struct Checks {
    sites: BTreeMap<String, Checked>,
    /// What a removed holder would keep.
    left: Option<String>,
}

/// Asks all wanted holders before anything changes. Returns those that have lost their files.
pub(super) async fn check(
    session: &Session,
    arguments: &SealArgs,
    present: Option<&Seal>,
    wanted: &Holders,
) -> Outcome<Holders> {
    let Checks { sites, left } = match session
        .client
        .send(&post(&arguments.name, "/check", wanted).repeatable())
        .await
    {
        // The change itself reports a missing permission.
        Err(error) if error.is_forbidden() => return Ok(Holders::new()),
        answer => answer?.json()?,
    };
    let mut problems =
        Vec::from_iter(left.filter(|_| session.sealed.is_some() && !arguments.force));
    let mut lost = Holders::new();
    for (site, node) in wanted {
        let Some(Checked { state, gaps }) = sites.get(site) else {
            continue;
        };
        gaps.iter()
            .for_each(|gap| session.ui.note(&format!("warning: {gap}")));
        let held = present.and_then(|seal| seal.holders().get(site));
        let was_holder = held.is_some() || present.is_some_and(|seal| seal.had_before(site));
        match state {
            SiteState::Ready => {}
            SiteState::Unavailable(why) if held == Some(node) => session.ui.note(&format!("warning: {site} does not answer: {why}")),
            SiteState::Unavailable(why) => problems.push(format!("{site} does not answer ({why}): repeat this when it is back")),
            SiteState::Occupied(app) if !was_holder => problems.push(format!("{site} still has objects or volumes of {app}")),
            SiteState::Occupied(app) if !arguments.force => problems.push(format!(
                "{site} has objects or volumes of {app}, but no mark that they are from this seal: let its operator check that nothing foreign runs there, and give --force"
            )),
            SiteState::Lost | SiteState::Occupied(_) => drop(lost.insert(site.clone(), *node)),
        }
    }
    match problems.is_empty() {
        true => Ok(lost),
        false => Err(Report::new(Exit::Conflict, "seal", problems.join("; "))
            .note("nothing was changed")
            .into()),
    }
}

/// A change of the holders. Each step is one request, and is reported when it is done.
pub(super) struct Steps<'a> {
    pub(super) session: &'a Session,
    pub(super) door: Door<'a>,
    pub(super) seal: Seal,
    pub(super) wanted: &'a Holders,
    /// The wanted sites that have lost their files.
    pub(super) lost: Holders,
    pub(super) force: bool,
}

impl Steps<'_> {
    /// The holders that stay, and have their files.
    fn staying(&self) -> Vec<NodeId> {
        let all = self.seal.holders().iter();
        let staying = all.filter(|(site, node)| {
            self.wanted.get(*site) == Some(node) && !self.lost.contains_key(*site)
        });
        staying.map(|(_, node)| *node).collect()
    }

    /// Adds or readmits a site, without a removal.
    async fn admit(&mut self, site: &str, node: NodeId) -> Outcome {
        let (ui, namespace) = (self.session.ui, self.door.namespace);
        let able = self
            .seal
            .holders()
            .iter()
            .filter(|(site, _)| !self.lost.contains_key(*site));
        let client = self.door.client(able.map(|(_, node)| node))?;
        let request = match self.lost.remove_entry(site) {
            Some((site, node)) => Change::Readmit {
                site,
                node,
                hash: String::new(),
                force: self.force,
            },
            None => Change::Add(site.to_owned(), node),
        };
        change(ui, &client, namespace, request).await?;
        ui.note(&format!("{site} is a holder now"));
        self.seal = seal_at(&client, namespace).await?;
        self.door.remember(&self.seal, false).map(drop)
    }

    /// Removes nodes. They are not asked, and see no new token. `request` gets that token's hash.
    async fn remove(&mut self, whom: &str, request: impl FnOnce(String) -> Change) -> Outcome {
        let (ui, namespace, staying) = (self.session.ui, self.door.namespace, self.staying());
        let Some(first) = staying.first() else {
            return Err(
                usage("one holder must stay: add another site first, or use --recover").into(),
            );
        };
        let effect =
            format!("Removing {whom} revokes all tokens of {namespace}, and replaces yours");
        self.session.confirm(&effect).await?;
        let (client, new) = (
            self.door.client(&staying)?,
            token::new(namespace, first, rand::random()),
        );
        let sent = change(ui, &client, namespace, request(hash(&new))).await;
        if sent.is_err() && may_be_done(&sent) {
            ui.out(&format!(
                "If your token is refused from now on, log in with this one: {new}"
            ))?;
        }
        sent?;
        client.set_token(new.clone());
        self.door.token = new;
        self.seal = seal_at(&client, namespace).await.inspect_err(|_| {
            let _ = ui.out(&format!("Log in with your new token: {}", self.door.token));
        })?;
        self.door.remember(&self.seal, false)?;
        ui.note(&format!(
            "{whom} has seen all Secrets: change them. Give the other users new tokens, and write a new kubeconfig."
        ));
        Ok(())
    }

    /// Makes the wanted sites the holders.
    pub(super) async fn run(mut self) -> Outcome<Seal> {
        let (wanted, force, readmitted) = (self.wanted, self.force, listed(&self.lost));
        for (site, node) in wanted {
            let held = self.seal.holders().get(site);
            if held.is_none_or(|held| held == node && self.lost.contains_key(site)) {
                self.admit(site, *node).await?;
            }
        }
        // One step replaces the node, because applications would leave a site that is no holder.
        for (site, node) in self.lost.clone() {
            let whom = format!("the earlier node of {site}");
            self.remove(&whom, |hash| Change::Readmit {
                site,
                node,
                hash,
                force,
            })
            .await?;
        }
        self.lost.clear();
        let mut going = self.seal.holders().clone();
        going.retain(|site, node| wanted.get(site) != Some(node));
        if !going.is_empty() {
            let sites = going.keys().cloned().collect();
            self.remove(&listed(&going), |hash| Change::Remove {
                sites,
                hash,
                force,
            })
            .await?;
        }
        for (site, node) in wanted.iter().filter(|(site, _)| going.contains_key(*site)) {
            self.admit(site, *node).await?;
        }
        self.door.remember(&self.seal, false)?;
        if !readmitted.is_empty() {
            self.session.ui.note(&format!(
                "{readmitted} holds the seal again, with its volumes. It has a new CA: the other users log in again, and all write a new kubeconfig."
            ));
        }
        Ok(self.seal)
    }
}
