//! `expose`: publishes a Service or an Ingress through the gateways, and says how to reach it.

mod served;

use std::time::Duration;

use clap::Args;
use krake_model::AppView;
use krake_model::Viewed as _;
use krake_model::condition::{ConditionType, Reason};
use krake_model::decision::{DecisionRecord, Rejection};
use krake_model::legacy::{self, Marker};
use krake_model::plain::APP;
use krake_model::traffic::{Expose, Protocol};
use krake_spec::FieldError;
use krake_spec::expose::{Entrance, entrances_of};
use krake_spec::publishing::instead_of;
use krake_workload::list;
use krake_workload::services::ingress_hosts;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Effect;
use super::settings::remove;
use super::{Common, flag_for, has_pods, subject};
use crate::cli::args::DryRun;
use crate::cli::exit::Exit;
use crate::cli::output::cell;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::cli::wait::{self, Deadline, Goal, Target};
use crate::client::Resource;

/// How long the command waits for the address without `--wait`.
const ADDRESS_TIME: Duration = Duration::from_secs(10);
/// How long it waits for a proof that may be in DNS already.
const PROOF_TIME: Duration = Duration::from_secs(2);
/// How often it reads the Application meanwhile.
const INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `expose`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  krakectl expose service/web -n shop                           a name in the federation's zone
  krakectl expose service/web -n shop --host shop.example.org   also your own name
  krakectl expose ingress/web -n shop                           the hosts of an Ingress
  krakectl expose service/web -n shop --remove")]
pub struct ExposeArgs {
    /// service/NAME or ingress/NAME
    #[arg(required = true, num_args = 1..=2, value_name = "KIND/NAME")]
    what: Vec<String>,
    /// A host name of your own; repeatable. An Ingress has those of its rules
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
    /// The port of the Service [default: its only TCP port]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// With http, gateways terminate HTTPS; tls is passed through; tcp gets a public port [default:
    /// tls for the ports 443, 8443 and `https`, otherwise http]
    #[arg(long, value_name = "http|tls|tcp", value_parser = ["http", "tls", "tcp"], hide_possible_values = true)]
    protocol: Option<String>,
    /// Redirect http:// to https:// [default: as soon as the name has a certificate]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "false")]
    redirect: Option<bool>,
    /// Whether gateways also answer at https:// [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "false")]
    https: Option<bool>,
    /// Stop publishing it, or only the names in --host
    #[arg(long, conflicts_with_all = ["protocol", "redirect", "https"])]
    remove: bool,
    #[command(flatten)]
    common: Common,
}

/// A Service or an Ingress.
#[derive(Clone, Copy)]
struct Named<'a> {
    /// The key of its entry in `spec.expose`, which is its kind in lower case.
    key: &'static str,
    name: &'a str,
}

impl Named<'_> {
    fn is_in(self, app: &Value) -> bool {
        let mut all = app.manifests().iter();
        all.any(|one| one.view().name() == self.name && is_kind(one, self.key))
    }
}

fn is_kind(manifest: &Value, key: &str) -> bool {
    cell(&manifest["kind"]).eq_ignore_ascii_case(key)
}

/// An entry of `spec.expose` for people.
pub(super) fn entry_text(entry: &Value) -> String {
    let key = if entry["ingress"].is_null() {
        "service"
    } else {
        "ingress"
    };
    let port = entry.get("port").map(|port| format!(":{port}"));
    let name = format!("{key}/{}{}", cell(&entry[key]), port.unwrap_or_default());
    match Vec::from_iter(list(entry, "hosts").iter().map(cell)) {
        hosts if hosts.is_empty() => name,
        hosts => format!("{name} as {}", hosts.join(", ")),
    }
}

impl ExposeArgs {
    fn named(&self) -> Outcome<Named<'_>> {
        let words = match &self.what[..] {
            [kind, name] => Some((&**kind, &**name)),
            words => words.first().and_then(|word| word.split_once('/')),
        };
        let (kind, name) = words.unwrap_or_default();
        let key = match &*kind.to_lowercase() {
            "service" | "services" | "svc" if !name.is_empty() => "service",
            "ingress" | "ingresses" | "ing" if !name.is_empty() => "ingress",
            _ => {
                let text = format!("`{}` is no Service or Ingress", self.what.join(" "));
                let help = "write service/NAME or ingress/NAME; `kubectl get services,ingresses` lists them";
                return Err(Report::new(Exit::Usage, "usage", text).help(help).into());
            }
        };
        Ok(Named { key, name })
    }

    fn hosts(&self) -> Vec<Value> {
        let hosts = self.host.iter();
        hosts
            .map(|host| host.trim_end_matches('.').to_lowercase().into())
            .collect()
    }

    /// Adds, changes or removes the entries of an object.
    fn apply(&self, Named { key, name }: Named<'_>, spec: &mut Value) {
        let (mut all, hosts) = (list(spec, "expose").to_vec(), self.hosts());
        let is_meant = |entry: &Value| {
            let has_port = |port| entry["port"].is_null() || entry["port"] == port;
            entry[key] == name && self.port.is_none_or(has_port)
        };
        if self.remove && hosts.is_empty() {
            all.retain(|entry| !is_meant(entry));
        } else if !self.remove && !all.iter().any(is_meant) {
            all.push(json!({key: name}));
        }
        let most = if self.remove { usize::MAX } else { 1 };
        for entry in all.iter_mut().filter(|entry| is_meant(entry)).take(most) {
            let mut own = list(entry, "hosts").to_vec();
            for host in &hosts {
                match self.remove {
                    true => own.retain(|one| one != host),
                    false => own.extend((!own.contains(host)).then(|| host.clone())),
                }
            }
            remove(entry, &["hosts"]);
            for (field, value) in [
                ("hosts", json!(Some(own).filter(|own| !own.is_empty()))),
                ("port", json!(self.port.filter(|_| !self.remove))),
                ("protocol", json!(self.protocol)),
                ("redirect", json!(self.redirect)),
                ("https", json!(self.https)),
            ] {
                if !value.is_null() {
                    entry[field] = value;
                }
            }
        }
        match all.is_empty() {
            true => remove(spec, &["expose"]),
            false => spec["expose"] = all.into(),
        }
    }

    /// Like [`Self::apply`], with what the manifests say about the object.
    fn edit(&self, named: Named<'_>, spec: &mut Value) -> Outcome {
        let (Named { key, name }, mut repointed) = (named, spec.clone());
        self.apply(named, spec);
        // The node accepts any entry for plain objects, because they may still change.
        if self.remove || !named.is_in(&json!({"spec": spec})) {
            return Ok(());
        }
        // A port that cannot be served beside the earlier one replaces it.
        if self.port.is_some() && !resolved(spec, named).1.is_empty() {
            for entry in entries_mut(&mut repointed, named).take(1) {
                remove(entry, &["port"]);
            }
            self.apply(named, &mut repointed);
            *spec = repointed;
        }
        let (entrances, mut errors) = resolved(spec, named);
        if let Some(FieldError { path, message }) = errors.pop() {
            let text = format!("{key}/{name} cannot be published: {message}");
            let mut report = Report::new(Exit::Invalid, "invalid", text);
            report.help.extend(flag_for(&path).map(str::to_owned));
            return Err(report.into());
        }
        // Otherwise an upgrade that adds a port to the Service would make the entry ambiguous.
        let ports = entrances.iter().filter_map(|entrance| entrance.port);
        for (entry, port) in entries_mut(spec, named).zip(ports) {
            entry["port"] = port.into();
        }
        Ok(())
    }
}

fn entries_mut<'a>(spec: &'a mut Value, named: Named<'a>) -> impl Iterator<Item = &'a mut Value> {
    let all = spec.get_mut("expose").and_then(Value::as_array_mut);
    (all.into_iter().flatten()).filter(move |entry| entry[named.key] == named.name)
}

/// Refuses an Ingress if no site can serve one. The application could then run nowhere.
fn require_controller(app: &Value, name: &str, decision: &DecisionRecord) -> Outcome {
    let lacks = |one: &Rejection| legacy::read(&one.message) == Some(Marker::NoGateway);
    let mut sites = decision.candidates.iter();
    if !decision.others.is_empty() || !sites.all(|site| site.rejections.iter().any(lacks)) {
        return Ok(());
    }
    let is_it = |one: &&Value| one["kind"] == "Ingress" && one.view().name() == name;
    let help = app.manifests().iter().find(is_it).and_then(|ingress| {
        let command = instead_of(ingress, app.manifests(), app.view().namespace())?;
        Some(format!(
            "publish its Service, without the paths, TLS and annotations of the Ingress: krakectl expose {command}"
        ))
    });
    let help = help.unwrap_or_else(|| {
        "publish a Service, or let a site's operator set `ingress_http` of its gateway".to_owned()
    });
    let text = format!("ingress/{name} cannot be published: no gateway has an ingress controller");
    Err(Report::new(Exit::Invalid, "invalid", text)
        .help(help)
        .into())
}

/// What gateways would serve for the entries of an object, and what is wrong with these.
fn resolved(spec: &Value, Named { key, name }: Named<'_>) -> (Vec<Entrance>, Vec<FieldError>) {
    let entries = list(spec, "expose").iter().filter(|it| it[key] == name);
    let entries = Vec::from_iter(entries.filter_map(|it| Expose::deserialize(it).ok()));
    entrances_of(&entries, AppView::of_spec(spec).manifests())
}

/// The URLs of an object, and the DNS records of its own hosts. Empty while it has no address.
fn directions(app: &Value, named @ Named { key, name }: Named<'_>) -> Vec<String> {
    let addresses = Vec::from_iter(list(&app["status"], "addresses").iter().map(cell));
    let entries = list(&app["spec"], "expose")
        .iter()
        .filter(|it| it[key] == name);
    let of_rules = (key == "ingress").then(|| ingress_hosts(app.manifests(), name));
    let own = entries.flat_map(|it| list(it, "hosts")).map(cell);
    let own = Vec::from_iter(own.chain(of_rules.flatten().into_iter().flatten()));
    let prefix = format!("{name}.{}.", app.app_view().key().namespace);
    let host_of = |address: &str| address.split(':').next().unwrap_or_default().to_owned();
    let is_given = |host: &String| host.starts_with(&prefix) && !own.contains(host);
    let given = addresses.iter().map(|it| host_of(it)).find(is_given);
    let (entrances, _) = resolved(&app["spec"], named);
    let passes_tls = key == "service" && entrances.iter().any(|it| it.protocol == Protocol::Tls);
    let mut lines = Vec::new();
    for host in own.iter().chain(&given) {
        let is_secure = passes_tls || addresses.contains(&format!("https://{host}"));
        let urls = addresses.iter().filter(|it| host_of(it) == *host);
        lines.extend(urls.map(|address| match (address != host, is_secure) {
            (true, _) => format!("  tcp://{address}"),
            (false, true) => format!("  https://{host}"),
            (false, false) => format!("  http://{host}"),
        }));
    }
    if !own.is_empty() && !lines.is_empty() {
        match &given {
            Some(given) => {
                lines.push("add this to your DNS:".to_owned());
                lines.extend(own.iter().map(|host| format!("  {host}. CNAME {given}.")));
            }
            None => lines.push(
                "the federation has no zone: point your DNS at its public gateways".to_owned(),
            ),
        }
    }
    lines
}

/// The application that has the object, or publishes it. By default, that of the plain objects.
async fn target_of(session: &Session, named: Named<'_>) -> Outcome<Target> {
    let all = Resource::applications().collection(Some(&session.namespace));
    let all = session.client.list(&all, false).await?.items;
    let publishes = |app: &&Value| {
        let mut entries = list(&app["spec"], "expose").iter();
        entries.any(|entry| entry[named.key] == named.name)
    };
    let app = all.iter().find(|app| named.is_in(app));
    let name = app
        .or_else(|| all.iter().find(publishes))
        .map(|app| app.app_view().key().name);
    Ok(Target::application(session, name.as_deref().unwrap_or(APP)))
}

/// Whether nothing but the proofs of host names keeps an application from being published.
fn awaits_proof(app: &Value) -> bool {
    let exposed = ConditionType::Exposed.of(app);
    exposed.is_some_and(|it| it["reason"] == Reason::Unproven.as_str())
}

/// The Application as soon as its status has all addresses of the object, or after some time.
async fn with_address(session: &Session, target: &Target, named: Named<'_>) -> Outcome<Value> {
    let mut deadline = Instant::now() + ADDRESS_TIME;
    loop {
        let app = session.client.get(&target.path()).await?;
        if app.view().is_observed() && awaits_proof(&app) {
            deadline = deadline.min(Instant::now() + PROOF_TIME);
        }
        let exposed = ConditionType::Exposed.of(&app);
        let is_current =
            app.view().is_observed() && exposed.is_some_and(|it| it["status"] == "True");
        let text = directions(&app, named).concat();
        let entries = list(&app["spec"], "expose")
            .iter()
            .filter(|it| it[named.key] == named.name);
        let has_all = entries
            .flat_map(|it| list(it, "hosts"))
            .all(|host| text.contains(&format!("//{}", cell(host))));
        if is_current && has_all && !text.is_empty() || Instant::now() >= deadline {
            return Ok(app);
        }
        sleep(INTERVAL).await;
    }
}

/// Runs the command.
///
/// # Errors
/// When the node refuses the change, or it does not take effect in time.
pub async fn run(session: &Session, arguments: &ExposeArgs) -> Outcome {
    let (named, common) = (arguments.named()?, &arguments.common);
    let target = target_of(session, named).await?;
    let edit = |spec: &mut Value| arguments.edit(named, spec).map(|()| Vec::new());
    let check = |app: &Value, decision: &DecisionRecord| match named.key {
        "ingress" if !arguments.remove => require_controller(app, named.name, decision),
        _ => Ok(()),
    };
    let written = common.write(session, &target, edit, check).await?;
    let (mut app, is_real) = (written.app, common.dry_run == DryRun::None);
    for (_, effect) in written
        .effects
        .iter()
        .filter(|(kind, _)| *kind != Effect::Stays)
    {
        session.ui.note(effect);
    }
    let deadline = Deadline::new(Some(common.timeout), common.timeout);
    let wait_for = async |goal| wait::before(session, vec![target.clone()], &goal, &deadline).await;
    if common.wait && has_pods(&app) {
        wait_for(written.goal).await?;
    }
    if common.wait && !arguments.remove {
        app = served::wait(session, &target, (named, arguments.port), &deadline).await?;
    }
    let is_served = is_real && !arguments.remove && named.is_in(&app);
    if is_served {
        app = with_address(session, &target, named).await?;
    }
    for kind in [ConditionType::Exposed, ConditionType::Https] {
        let is_open = kind.of(&app).is_some_and(|it| it["status"] != "True");
        if is_served
            && common.wait
            && is_open
            && (kind == ConditionType::Https || awaits_proof(&app))
        {
            // A proof and a certificate may need the DNS record.
            session.ui.note(&directions(&app, named).join("\n"));
            let (name, status) = (kind.as_str().to_owned(), "True".to_owned());
            wait_for(Goal::Condition { name, status }).await?;
            app = session.client.get(&target.path()).await?;
        }
    }
    let failure = served::failure(&app, (named, arguments.port)).filter(|_| is_served);
    let exposed = ConditionType::Exposed.of(&app);
    let is_cut_off =
        is_served && exposed.is_none_or(|it| it["status"] != "True") && !awaits_proof(&app);
    let done = match (arguments.remove, written.is_changed) {
        (true, false) => "is unchanged, because it is not published so",
        (true, true) if arguments.host.is_empty() => "is no longer published",
        _ if is_cut_off => "is not reachable yet",
        _ if is_served && awaits_proof(&app) => "is published, but a host name waits for its proof",
        _ if failure.is_some() => "is published, but its clients fail now",
        _ if named.is_in(&app) => "is published",
        _ => "is published as soon as it exists; this command then prints its address",
    };
    let (Named { key, name }, subject) = (named, subject(&target));
    let mut lines = vec![format!(
        "{key}/{name} of {subject} {done}{}",
        common.suffix()
    )];
    if is_served && !is_cut_off {
        lines.extend(directions(&app, named));
    }
    common.print(session, &app, &lines)?;
    if let Some(why) = failure.filter(|_| !is_cut_off) {
        session.ui.note(&format!("warning: {why}"));
    }
    let namesakes = app.manifests().iter().filter(|one| is_kind(one, key));
    let known = Vec::from_iter(namesakes.map(|one| cell(&one["metadata"]["name"])));
    if !arguments.remove && !named.is_in(&app) && !known.is_empty() {
        let known = known.join(", ");
        (session.ui).note(&format!(
            "warning: there is no {key} {name} now, only {known}"
        ));
    }
    for kind in [ConditionType::Exposed, ConditionType::Https]
        .iter()
        .filter(|_| is_served)
    {
        if let Some(open) = kind.of(&app).filter(|it| it["status"] != "True") {
            session
                .ui
                .note(&format!("warning: {}", cell(&open["message"])));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: ExposeArgs,
    }

    #[test]
    fn a_command_changes_only_what_it_names() {
        let mut spec = json!({});
        let web = |hosts: &[&str]| json!({"service": "web", "port": 80, "hosts": hosts});
        for (line, entries) in [
            ("svc/web", json!([{"service": "web"}])),
            (
                "service web --port 80 --host A.org.",
                json!([web(&["a.org"])]),
            ),
            (
                "svc/web --host b.org --host a.org",
                json!([web(&["a.org", "b.org"])]),
            ),
            (
                "svc/web --port 22 --protocol tcp",
                json!([web(&["a.org", "b.org"]), {"service": "web", "port": 22, "protocol": "tcp"}]),
            ),
            (
                "svc/web --port 22 --remove",
                json!([web(&["a.org", "b.org"])]),
            ),
            ("svc/web --host a.org --remove", json!([web(&["b.org"])])),
            ("ing/web --remove", json!([web(&["b.org"])])),
            ("svc/web --remove", Value::Null),
        ] {
            let Line { arguments } =
                Line::parse_from(["expose"].into_iter().chain(line.split(' ')));
            arguments.apply(arguments.named().unwrap(), &mut spec);
            assert_eq!(spec["expose"], entries, "{line}");
        }
    }

    #[test]
    fn an_entry_keeps_its_port_until_another_one_is_named() {
        let mut spec = json!({});
        for (ports, line, published) in [
            (&[80][..], "svc/web", &[80][..]),
            (&[80, 9090], "svc/web --host a.org", &[80]),
            (&[80, 9090], "svc/web --port 9090", &[9090]),
            (&[80, 443], "svc/web --port 80", &[80]),
            (&[80, 443], "svc/web --port 443", &[80, 443]),
        ] {
            let ports = Vec::from_iter(ports.iter().map(|port| json!({"port": port})));
            spec["source"]["manifests"] = json!([{"apiVersion": "v1", "kind": "Service",
                "metadata": {"name": "web"}, "spec": {"selector": {"a": "b"}, "ports": ports}}]);
            let Line { arguments } =
                Line::parse_from(["expose"].into_iter().chain(line.split(' ')));
            assert!(
                arguments
                    .edit(arguments.named().unwrap(), &mut spec)
                    .is_ok()
            );
            let entries = list(&spec, "expose").iter().map(|it| it["port"].clone());
            assert_eq!(Value::from_iter(entries), json!(published), "{line}");
        }
    }

    #[test]
    fn the_urls_are_those_of_the_object_and_own_hosts_get_a_record() {
        let addresses = [
            "web.shop.zone",
            "a.org",
            "db.shop.zone:30001",
            "https://web.shop.zone",
        ];
        let app = json!({"metadata": {"namespace": "shop"}, "status": {"addresses": addresses},
            "spec": {"expose": [{"service": "web", "hosts": ["a.org"]}, {"service": "db"}]}});
        let told = |name| {
            directions(
                &app,
                Named {
                    key: "service",
                    name,
                },
            )
            .concat()
        };
        let web = "  http://a.org  https://web.shop.zoneadd this to your DNS:  a.org. CNAME web.shop.zone.";
        assert_eq!(
            [told("web"), told("db"), told("api")],
            [web, "  tcp://db.shop.zone:30001", ""]
        );
    }
}
