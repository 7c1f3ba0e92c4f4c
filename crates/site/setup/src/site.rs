//! The questions about the site and its federation, and the configuration that the answers make.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use krake_config::Config;
use krake_config::sources::{set, value_at};
use krake_gateway::config::outward;
use krake_model::ids::{LABEL_FORM, is_dns_label};
use toml::{Table, Value};

use crate::Node;
use crate::arguments::SetupArguments;
use crate::dialogue::{Dialogue, Question, show, yes_or_no};
use crate::guesses;
use crate::host::{Host, listening};
use crate::machine::{Machine, SYSTEM_SOCKET, check_api, check_peer_ports};

const PEER_PORT: u16 = 7444;
const HEADER: &str = "# Written by krake-node setup. `krake-node config keys` lists all keys.\n\n";

/// How the site becomes a member.
pub(crate) enum Entry {
    /// It founds a federation with this name.
    Found(String),
    Join {
        token: String,
        /// The only site that the invitation admits.
        site: Option<String>,
    },
}

/// The configuration so far.
#[derive(Clone)]
pub(crate) struct Draft(Table);

impl Draft {
    pub(crate) fn new(machine: &Machine, given: &SetupArguments) -> anyhow::Result<Self> {
        let mut draft = Self(Table::new());
        let data = given.data_dir.as_ref();
        let data = data.unwrap_or(&machine.default_data_directory);
        draft.put("node.data_dir", data.display().to_string())?;
        if machine.is_system() {
            draft.put("api.socket", SYSTEM_SOCKET)?;
        }
        for pair in &given.set {
            let (key, value) = pair
                .split_once('=')
                .with_context(|| format!("--set {pair}: write KEY=VALUE"))?;
            set(&mut draft.0, key, value, "flag --set")?;
        }
        // A provider from `--set` is only valid with its zone.
        if let Some(zone) = given
            .grid_zone
            .as_deref()
            .filter(|_| draft.0.contains_key("grid"))
        {
            draft.put("site.location.grid_zone", zone)?;
        }
        // A DNS server from `--set` is only valid with its zone.
        if let Some(zone) = &given.public_zone
            && draft.has("gateway.dns")
        {
            draft.put("gateway.zone", zone.as_str())?;
        }
        let data = std::path::absolute(draft.data_directory())?;
        draft.put("node.data_dir", data.display().to_string())?;
        // Errors in these keys must not look like those of an answer.
        let mut named = draft.clone();
        named.put("site.name", "site")?;
        check_api(&named.config()?)?;
        Ok(draft)
    }

    pub(crate) fn put(&mut self, key: &str, value: impl Into<Value>) -> anyhow::Result<()> {
        Ok(set(&mut self.0, key, &value.into().to_string(), "setup")?)
    }

    /// Takes a value if the configuration is valid with it. An empty one is left out.
    pub(crate) fn try_put(&mut self, key: &str, value: &str) -> anyhow::Result<()> {
        if !value.is_empty() {
            let mut changed = self.clone();
            changed.put(key, value)?;
            changed.config()?;
            *self = changed;
        }
        Ok(())
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        value_at(&self.0, key).is_some()
    }

    /// Takes a value unless `--set` has given the key.
    pub(crate) fn put_default(&mut self, key: &str, value: impl Into<Value>) -> anyhow::Result<()> {
        match self.has(key) {
            true => Ok(()),
            false => self.put(key, value),
        }
    }

    pub(crate) fn data_directory(&self) -> PathBuf {
        let path = value_at(&self.0, "node.data_dir").and_then(Value::as_str);
        path.unwrap_or_default().into()
    }

    pub(crate) fn config(&self) -> anyhow::Result<Config> {
        Ok(Config::of(self.0.clone())?)
    }

    pub(crate) fn text(&self) -> anyhow::Result<String> {
        Ok(format!("{HEADER}{}", toml::to_string(&self.0)?))
    }
}

pub(crate) fn ask_entry(
    node: &impl Node,
    dialogue: &mut Dialogue,
    given: &SetupArguments,
) -> anyhow::Result<Entry> {
    if given.found.is_none() {
        if given.join.is_none() && !dialogue.is_interactive() {
            bail!("give --join TOKEN to join a federation, or --found NAME to found one");
        }
        let text = "Invitation (token or @FILE), or `new` to found a federation";
        let question = Question::new(text, "--join", given.join.as_deref());
        let joins = dialogue.ask(&question, |answer| match answer {
            "new" if given.join.is_none() => Ok(None),
            token => node.invitation(token).map(Some),
        })?;
        if let Some((token, site)) = joins {
            return Ok(Entry::Join { token, site });
        }
    }
    let question = Question::new("Name of the federation", "--found", given.found.as_deref());
    dialogue.ask(&question.proposing(Some("krake")), |name| {
        ensure!(!name.is_empty(), "the federation needs a name");
        Ok(Entry::Found(name.to_owned()))
    })
}

/// Asks a founder whether operators are limited to their sites. A script without the flag gets the
/// default.
pub(crate) fn ask_organisation(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    let given = given.one_organisation.as_deref();
    if given.is_none() {
        if !dialogue.is_interactive() {
            return Ok(());
        }
        show(
            "In one organisation, each site's operator has all permissions. Otherwise an operator\nwho joins manages only its own site, and all else needs an administrator's login.\n",
        );
    }
    let text = "Do all sites belong to one organisation";
    let question = Question::new(text, "--one-organisation", given);
    match dialogue.ask(&question.proposing(Some("no")), yes_or_no)? {
        true => draft.put("federation.limit_operators", false),
        false if given.is_some() => draft.put("federation.limit_operators", true),
        false => Ok(()),
    }
}

/// Asks whether the site stays open. A script without the flag gets a closed one.
pub(crate) fn ask_openness(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    if given.open.is_none() && (draft.has("site.open") || !dialogue.is_interactive()) {
        return Ok(());
    }
    let text = "Do all users trust each other, so that they may reach other namespaces and this site's network";
    let question = Question::new(text, "--open", given.open.as_deref());
    match dialogue.ask(&question.proposing(Some("no")), yes_or_no)? {
        true => draft.put("site.open", true),
        false => Ok(()),
    }
}

pub(crate) fn ask_site(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    entry: &Entry,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    let invited = match entry {
        Entry::Join { site, .. } => site.clone(),
        Entry::Found(_) => None,
    };
    let (host, domain) = guesses::host();
    let question = Question::new("Name of this site", "--name", given.name.as_deref());
    let name = dialogue.ask(&question.proposing(invited.clone().or(host)), |name| {
        ensure!(is_dns_label(name), "`{name}` is not a site name: {LABEL_FORM}");
        if let Some(invited) = invited.as_ref().filter(|invited| *invited != name) {
            bail!(
                "the invitation is for the site `{invited}`: use that name, or get another one with `krakectl token create --site {name}`"
            );
        }
        draft.try_put("site.name", name)?;
        Ok(name.to_owned())
    })?;
    if let Entry::Found(federation) = entry {
        draft.try_put("federation.name", federation)?;
    }
    let text = "Organisation that operates it";
    let question = Question::new(text, "--operator", given.operator.as_deref());
    dialogue.ask(&question.proposing(domain.or(Some(name))), |operator| {
        draft.try_put("site.operator", operator)
    })?;
    let (city, country) = guesses::place().unwrap_or_default();
    let question = Question::new("City", "--place", given.place.as_deref());
    dialogue.ask(&question.proposing(Some(city)), |place| {
        draft.try_put("site.location.place", place)
    })?;
    let question = Question::new("Country, such as NO", "--country", given.country.as_deref());
    dialogue.ask(&question.proposing(Some(country)), |code| {
        let is_code = code.len() == 2 && code.chars().all(|c| c.is_ascii_alphabetic());
        ensure!(
            is_code || code.is_empty(),
            "write the two letters of ISO 3166, such as NO"
        );
        draft.try_put("site.location.country", &code.to_uppercase())
    })?;
    ask_coordinates(dialogue, given, draft)
}

/// A script that does not give the flag leaves the site off the map.
fn ask_coordinates(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    let is_set = draft.has("site.location.latitude");
    if given.coordinates.is_none() && (is_set || !dialogue.is_interactive()) {
        return Ok(());
    }
    let text = "Place on the map, in degrees north and east, such as 59.91,10.75";
    let question = Question::new(text, "--coordinates", given.coordinates.as_deref());
    *draft = dialogue.ask(&question.proposing(Some("")), |answer| {
        let mut changed = draft.clone();
        if !answer.is_empty() {
            let (latitude, longitude) = coordinates(answer)
                .context("write LATITUDE,LONGITUDE, such as 59.91,10.75 or -33.45,-70.67")?;
            changed.put("site.location.latitude", latitude)?;
            changed.put("site.location.longitude", longitude)?;
            changed.config()?;
        }
        Ok(changed)
    })?;
    Ok(())
}

fn coordinates(answer: &str) -> Option<(f64, f64)> {
    let (north, east) = answer.split_once(',')?;
    north.trim().parse().ok().zip(east.trim().parse().ok())
}

pub(crate) fn ask_address(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    let own = outward((Ipv4Addr::UNSPECIFIED, PEER_PORT).into());
    let proposal = (!own.ip().is_loopback()).then(|| own.to_string());
    let text = "Address at which other sites reach this node";
    let question = Question::new(text, "--address", given.address.as_deref());
    *draft = dialogue.ask(&question.proposing(proposal), |answer| {
        let (host, port) = Host::with_port(answer, PEER_PORT)?;
        let (told, listen) = (host.at(port), SocketAddr::new(listening(host.ip), port));
        let mut changed = draft.clone();
        changed.put("peers.advertise", vec![told])?;
        changed.put_default("peers.listen", vec![listen.to_string()])?;
        check_peer_ports(&changed.config()?)?;
        Ok(changed)
    })?;
    Ok(())
}
