//! `krake-testnet up`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::arguments::UpArguments;
use super::demo::{because, move_with_data};
use super::output::{self, Output, notice, print, print_json};
use super::status::{View, plain_table, site_table};
use crate::containers::{IMAGE, WEB_SERVER};
use crate::day::{Table, Times, WINTER};
use crate::state::{Directory, KubeKind, State, Technology, Wish};
use crate::{DEMO, GatewayAddresses, Testnet, UpOptions, demo_host};

const MACHINE: &str = include_str!("../../../examples/machine.yaml");
/// How often the processes are checked.
const LOOK: Duration = Duration::from_millis(300);
/// Exit code after Ctrl-C during the start, as in shells (128 + SIGINT).
const INTERRUPTED: u8 = 130;
/// The most sites whose addresses are listed.
pub(super) const LISTED_MAX: usize = 10;

struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Signals {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    async fn any(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

/// Starts the testnet, shows it and, without --detach, stays until it is stopped.
pub async fn up(directory: Directory, arguments: UpArguments) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::new()?;
    let is_own_day = matches!(arguments.day, Some(Some(_)));
    let day = arguments
        .day
        .map(|file| read_day(file.as_deref()))
        .transpose()?;
    let before = directory.load()?;
    let had_gateways = before.as_ref().and_then(|state| state.gateways);
    let wants_gateways = arguments.gateways || had_gateways.unwrap_or(true);
    let technologies = [
        (arguments.openstack, Technology::OpenStack),
        (arguments.mixed, Technology::OpenShift),
        (arguments.mixed, Technology::Vsphere),
    ];
    let technologies = technologies
        .into_iter()
        .filter_map(|(is_asked, one)| is_asked.then_some(one));
    let mut options = UpOptions {
        technologies: technologies.collect(),
        gateways: Some(wants_gateways && !arguments.no_gateways),
        dial_out: arguments.dial_out,
        day: day.clone().map(|day| (day, arguments.day_length)),
        kube: arguments.kube,
        network_policies: arguments.network_policies,
        shards: arguments.shards,
        settings: arguments.settings.into_iter().collect(),
        demo: arguments.demo,
        companions: day.is_some() && !is_own_day,
        progress: output::progress(),
        ..UpOptions::new(directory.path())
    };
    if let Some(count) = arguments.sites {
        options = options.sites(count)?;
    }
    options.progress.line(&format!(
        "krake-testnet {} in {}{}",
        env!("CARGO_PKG_VERSION"),
        short(directory.path()),
        match before {
            Some(_) => ": restarting the existing testnet with its data (down --purge deletes it)",
            None => "",
        }
    ));
    let started = Instant::now();
    let testnet = tokio::select! {
        started = Testnet::up(options) => started?,
        // Dropping the future stops what was started so far.
        () = signals.any() => {
            notice("interrupted; everything that was started has been stopped");
            return Ok(ExitCode::from(INTERRUPTED));
        }
    };
    let state = directory.require()?;
    if arguments.output == Output::Json {
        print_json(&json!({
            "dir": directory.path(),
            "dashboard": dashboard(&testnet, None).await,
            "sites": crate::sites(&directory, &state),
        }))?;
    } else {
        show(&testnet, &state, arguments.demo, arguments.detach).await;
        let time = started.elapsed().saturating_sub(testnet.built_in());
        print(&format!("Up in {:.1} s.", time.as_secs_f32()));
        if let Some(day) = day.as_ref().filter(|_| is_own_day) {
            tell_left_out(day, &state);
        }
        if state.day.is_some() {
            let length = humantime::format_duration(arguments.day_length);
            let log = short(&directory.day_log());
            let krakectl = Words::new(&testnet, &directory).krakectl;
            print(&format!(
                "\nThe day begins, and takes {length}. Its log is {log}.\nTo see what it saves: {krakectl} report"
            ));
        }
    }
    if arguments.detach {
        testnet.detach()?;
        return Ok(ExitCode::SUCCESS);
    }
    stay(&testnet, &directory, &mut signals).await?;
    testnet.down().await?;
    if arguments.purge {
        directory.remove()?;
        notice("stopped; the data is deleted");
    } else {
        notice(&format!(
            "stopped; the data stays in {}. To start again: krake-testnet up",
            short(directory.path())
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn tell_left_out(day: &Table, state: &State) {
    let is_known = |zone: &str| {
        let sites = state.sites.iter().map(|site| &site.profile);
        let mut names = sites.flat_map(|site| [&site.name, &site.grid_zone, &site.country]);
        names.any(|name| name.to_lowercase() == zone)
    };
    for what in day.left_out(is_known) {
        print(&format!("The day leaves out {what}."));
    }
}

/// Reads the user's day, or the built-in one.
fn read_day(file: Option<&Path>) -> anyhow::Result<Table> {
    let Some(file) = file else {
        return Table::read(WINTER, Times::OfDay);
    };
    let read = std::fs::read(file).map_err(anyhow::Error::from);
    let decode = |bytes| {
        let text = krake_cli::decode_text(bytes);
        text.map_err(|problem| anyhow::anyhow!("it is no text: {problem}; save it as UTF-8"))
    };
    read.and_then(|bytes| Table::read(&decode(bytes)?, Times::OfDay))
        .with_context(|| format!("cannot play the day in {}", file.display()))
}

/// Reports the hours of the day and processes that end unexpectedly, until Ctrl-C or `krake-testnet
/// down`.
async fn stay(
    testnet: &Testnet,
    directory: &Directory,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let words = Words::new(testnet, directory);
    let mut told = BTreeSet::new();
    let mut hours_told = 0;
    let mut look = tokio::time::interval(LOOK);
    loop {
        tokio::select! {
            () = signals.any() => {
                notice("\nstopping …");
                return Ok(());
            }
            _ = look.tick() => {}
        }
        let Some(state) = directory.load()? else {
            return Ok(());
        };
        if state.sites.iter().all(|site| site.wish == Wish::Stopped) {
            return Ok(());
        }
        if state.day.is_some() {
            let log = std::fs::read_to_string(directory.day_log()).unwrap_or_default();
            let hours = log.split_inclusive('\n').skip(hours_told);
            for hour in hours.filter_map(|line| line.strip_suffix('\n')) {
                notice(hour);
                hours_told += 1;
            }
        }
        for death in testnet.unexpected_deaths()? {
            if told.insert((death.process.pid, death.process.start_ticks)) {
                notice(&format!(
                    "{death}\n  to restart it: {} chaos restart {}",
                    words.testnet, death.site
                ));
            }
        }
    }
}

/// The shortest way to write a path in the current directory.
fn short(path: &Path) -> String {
    let current = std::env::current_dir().unwrap_or_default();
    match path.strip_prefix(&current) {
        Ok(rest) if rest.components().count() > 0 => format!("./{}", rest.display()),
        _ => path.display().to_string(),
    }
}

/// How to call this program from the current directory.
fn own_command() -> String {
    std::env::current_exe().map_or_else(|_| "krake-testnet".to_owned(), |path| short(&path))
}

struct Words {
    testnet: String,
    krakectl: String,
}

impl Words {
    fn new(testnet: &Testnet, directory: &Directory) -> Self {
        let default = std::env::current_dir()
            .is_ok_and(|current| directory.path() == current.join(".krake-testnet"));
        let place = if default {
            String::new()
        } else {
            format!(" --dir {}", short(directory.path()))
        };
        let krakectl = short(&testnet.programs().krakectl);
        Self {
            testnet: format!("{}{place}", own_command()),
            krakectl: format!("{krakectl} --config {}", short(&directory.contexts())),
        }
    }
}

async fn show(testnet: &Testnet, state: &State, demo: bool, detach: bool) {
    let directory = testnet.directory();
    let words = Words::new(testnet, directory);
    let view = View::of(directory, state).await;
    let mut lines = vec![
        String::new(),
        site_table(directory, state, &view),
        String::new(),
    ];
    let (mut runs_at, mut url) = (None, None);
    if demo {
        let why = async {
            let founder = &state.sites.first()?.profile.name;
            let client = testnet.client(founder).ok()?;
            let app = "/apis/krake.dev/v1/namespaces/default/applications/shop";
            let app = client.get(app).await.unwrap_or_default();
            Some((client.get("/v1/why/default/shop").await.ok()?, app))
        };
        let (why, app) = why.await.unwrap_or_default();
        lines.extend(because(&why));
        lines.push(String::new());
        runs_at = why["decision"]["chosen"]["site"]
            .as_str()
            .map(ToOwned::to_owned);
        if app["spec"]["expose"].get(0).is_some()
            && let Some(gateway) = demo_gateway(state, runs_at.as_deref())
        {
            let host = demo_host(state);
            url = Some(format!("http://{host}:{}", gateway.http.port()));
        }
    }
    if let Some(files) = testnet.zone_certificate(state)
        && let Some(gateway) = demo_gateway(state, runs_at.as_deref())
    {
        let (ca, port, mut host) = (short(&files.ca), gateway.tls.port(), demo_host(state));
        if url.is_none() {
            host = host.replacen("shop.default", "NAME.NAMESPACE", 1);
        }
        lines.extend([
            "HTTPS works in every namespace, with a CA that only this testnet has:".to_owned(),
            format!("  curl --cacert {ca} https://{host}:{port}"),
            String::new(),
        ]);
    }
    if let Some(link) = dashboard(testnet, runs_at.as_deref()).await {
        let krakectl = &words.krakectl;
        lines.extend([
            format!("The dashboard: {link}"),
            format!(
                "  this link works once, and for a few minutes; another one: {krakectl} dashboard"
            ),
            String::new(),
        ]);
    }
    lines.extend(reach(directory, state, &words));
    lines.push(String::new());
    lines.extend(try_next(
        directory,
        state,
        &words,
        runs_at.as_deref(),
        url.as_deref(),
    ));
    if demo {
        lines.extend(move_with_data(testnet, state, &words.krakectl).await);
    }
    lines.push(String::new());
    lines.push(if detach {
        format!(
            "The testnet runs in the background. To stop it: {} down",
            words.testnet
        )
    } else {
        format!(
            "Ctrl-C stops everything. From another terminal: {} status | logs SITE | down",
            words.testnet
        )
    });
    print(&lines.join("\n"));
}

/// A link that logs a browser in. If possible, it leads to a site other than `runs_at`, because a
/// suggested command kills that one.
async fn dashboard(testnet: &Testnet, runs_at: Option<&str>) -> Option<String> {
    let sites = testnet.sites().ok()?.into_iter();
    let site = sites.min_by_key(|site| runs_at == Some(site.name.as_str()))?;
    let client = testnet.client(&site.name).ok()?;
    let ticket = client.post("/v1/session/tickets", &json!({})).await.ok()?;
    Some(format!("{}{}", site.api, ticket["path"].as_str()?))
}

fn reach(directory: &Directory, state: &State, words: &Words) -> Vec<String> {
    let sites = crate::sites(directory, state);
    let mut lines = vec![
        "Access to the sites:".to_owned(),
        format!("  all nodes: {} get apps", words.krakectl),
    ];
    let mut table = plain_table();
    table.set_header([
        "SITE",
        "API",
        "KUBECTL TO ITS NODE: --kubeconfig",
        "KUBECTL TO ITS KUBERNETES: --kubeconfig",
    ]);
    for site in sites.iter().take(LISTED_MAX) {
        table.add_row([
            site.name.clone(),
            site.api.clone(),
            short(&site.api_kubeconfig),
            match site.technology.is_kubernetes() {
                true => short(&site.kubeconfig),
                false => format!("none: it has {}", site.technology.name()),
            },
        ]);
    }
    lines.extend(table.lines().map(|line| format!(" {}", line.trim_end())));
    if state.kube == KubeKind::Containers {
        let addresses = sites.iter().take(LISTED_MAX);
        let addresses =
            addresses.filter_map(|site| Some(format!("{} {}", site.name, site.address?)));
        lines.extend([
            format!(
                "  their addresses: {}",
                addresses.collect::<Vec<_>>().join(", ")
            ),
            format!(
                "  a client between them, or in one: {} exec [SITE] -- COMMAND",
                words.testnet
            ),
            format!(
                "  they have the image {IMAGE}; for others: {} import ARCHIVE",
                words.testnet
            ),
        ]);
    }
    if sites.len() > LISTED_MAX {
        lines.push(format!(
            "  … and {} more: {} status -o json",
            sites.len() - LISTED_MAX,
            words.testnet
        ));
    }
    lines
}

/// The gateway at which to call the demo application. If possible, it is that of a site other than
/// `runs_at`, because a suggested command kills that one.
fn demo_gateway(state: &State, runs_at: Option<&str>) -> Option<GatewayAddresses> {
    let public = state.sites.iter().filter_map(|site| {
        let is_killed = runs_at == Some(site.profile.name.as_str());
        Some((is_killed, GatewayAddresses::of(site, state)?))
    });
    let (_, gateway) = public.min_by_key(|(is_killed, _)| *is_killed)?;
    Some(gateway)
}

/// Writes an example that suits the testnet into its directory, because an installed program has no
/// checkout. Returns the arguments that follow `-f`.
fn example(directory: &Directory, state: &State) -> String {
    let mut sites = state.sites.iter();
    let has_machines = sites.any(|site| !site.technology.is_kubernetes());
    let (text, flags) = match state.kube {
        _ if has_machines => (MACHINE, ""),
        KubeKind::Containers => (WEB_SERVER, " --name web"),
        KubeKind::Embedded | KubeKind::Real => (DEMO, ""),
    };
    let path = directory.path().join("example.yaml");
    // The user may have edited it.
    if !path.exists()
        && let Err(error) = std::fs::write(&path, text)
    {
        notice(&format!("cannot write {}: {error}", path.display()));
    }
    short(&path) + flags
}

/// Three commands to try, which work when pasted as they are.
fn try_next(
    directory: &Directory,
    state: &State,
    words: &Words,
    runs_at: Option<&str>,
    url: Option<&str>,
) -> Vec<String> {
    let Words { testnet, krakectl } = words;
    let Some(site) = runs_at else {
        let example = example(directory, state);
        let first = state
            .sites
            .first()
            .map_or("", |site| site.profile.name.as_str());
        return vec![
            "Three things to try:".to_owned(),
            format!("  {krakectl} plan -f {example}"),
            format!("  {krakectl} apply -f {example} --wait"),
            format!(
                "  {testnet} chaos kill {first}      # and then: {testnet} chaos restart {first}"
            ),
        ];
    };
    let first = match (url, state.host(site)) {
        (Some(url), _) => format!(
            "while sleep 1; do curl -sS {url} | head -1; done\n      \
             Each answer names the site. Keep it running, and use another terminal for 2 and 3."
        ),
        (None, Some(host)) => format!("{testnet} exec -- curl {}:30080", host.address()),
        (None, None) => format!("{krakectl} why shop"),
    };
    vec![
        "Three things to try:".to_owned(),
        format!("  1 {first}"),
        format!("  2 {testnet} chaos metric {site} carbon=900"),
        format!(
            "      The power of {site} becomes dirty. Watch the app move within half a minute:"
        ),
        format!("      {krakectl} get apps -w"),
        format!("  3 {testnet} chaos kill {site}"),
        "      The whole site fails. After about 20 s the app runs elsewhere.".to_owned(),
        format!(
            "      {testnet} chaos restart {site} brings the site back, and its old copy is removed."
        ),
    ]
}
