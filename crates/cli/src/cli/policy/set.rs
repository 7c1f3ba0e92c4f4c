//! `set`: shows and changes where an application runs, and what happens to its data.

use clap::Args;
use krake_model::Viewed as _;
use krake_model::command::Action;
use krake_model::condition::ConditionType;
use krake_model::jobs::title_of;
use krake_model::keys::OBJECT;
use krake_model::keys::{SITE_LABEL, UID_LABEL};
use krake_model::plain::{APP, app_of_job};
use krake_model::stakes::DisplacedJob;
use krake_model::volume::ExcludedData;

use super::Effect;
use super::settings::{Settings, lines};
use super::{Common, has_pods, read, subject};
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::cli::status::LOOK_AGAIN;
use crate::cli::wait::{self, Deadline, Goal, Target};
use crate::client::Resource;

/// Arguments of `set`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  krakectl set -n shop --require 'country = DE'               keep it in Germany
  krakectl set -n shop --require 'country = DE' --copy-data   the same for a database
  krakectl set -n shop --sites 2                              run it at two sites
  krakectl set -n shop --standby 5m                           keep a copy of its volumes
  krakectl set -n shop --unset sites                          run it at one site again
  krakectl set -n shop -o yaml > policy.yaml                  keep the policy in Git")]
pub struct SetArgs {
    /// An Application [default: the namespace's Helm releases and other plain objects]
    #[arg(value_name = "[NS/]APP", default_value = APP, hide_default_value = true)]
    pub app: String,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    settings: Settings,
}

/// Names the Applications of a namespace, because the policy of its plain objects is not theirs.
async fn tell_of_others(session: &Session, target: &Target) {
    let all = target.resource.collection(Some(&target.namespace));
    let all = session.client.list(&all, false).await.map(|it| it.items);
    let names = all.iter().flatten().map(|app| app.app_view().key().name);
    let names = Vec::from_iter(names.filter(|name| name != APP).take(5));
    if let Some(first) = names.first() {
        session.ui.note(&format!(
            "warning: Applications such as {} have policies of their own: krakectl set {first} -n {}",
            names.join(", "),
            target.namespace
        ));
    }
}

/// Warns of pods that the policy does not move, because no manifest has created them.
async fn tell_of_bare_pods(session: &Session, target: &Target) {
    let path = format!("/api/v1/namespaces/{}/pods", target.namespace);
    let all = session.client.list(&path, false).await.map(|it| it.items);
    let bare = all
        .iter()
        .flatten()
        .map(|pod| &pod["metadata"])
        .filter(|it| it["ownerReferences"].is_null() && it["labels"][UID_LABEL].is_null())
        .filter(|it| it["annotations"][OBJECT].is_null());
    let bare = bare.filter_map(|it| {
        let site = it["labels"][SITE_LABEL].as_str()?;
        Some(format!("{} at {site}", it["name"].as_str()?))
    });
    let bare = Vec::from_iter(bare.take(5)).join(", ");
    if !bare.is_empty() {
        session.ui.note(&format!(
            "warning: pods that no manifest has created do not move, such as {bare}"
        ));
    }
}

/// Waits until the Jobs have left the sites that the new policy excludes.
async fn await_jobs(
    session: &Session,
    namespace: &str,
    jobs: &[DisplacedJob],
    deadline: &Deadline,
) -> Outcome {
    let title = |job: &DisplacedJob| title_of(job.shown()).replace('/', " ");
    for job in jobs.iter().filter(|job| !job.is_stuck()) {
        let DisplacedJob { name, from, .. } = job;
        let path = Resource::applications().object(namespace, &app_of_job(namespace, name).name);
        let has_left = async {
            loop {
                let app = match session.client.get(&path).await {
                    Err(error) if error.is_not_found() => return Outcome::Ok(()),
                    app => app?,
                };
                let mut copies = app.app_view().copies().peekable();
                if copies.peek().is_some() && copies.all(|copy| copy.site() != from) {
                    return Ok(());
                }
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        deadline.limit(has_left).await.ok_or_else(|| {
            let text = format!(
                "the policy is set, but {} has not moved from {from} yet",
                title(job)
            );
            Report::new(Exit::TimedOut, "timeout", text)
        })??;
    }
    let Some(job) = jobs.iter().find(|job| job.is_stuck()) else {
        return Ok(());
    };
    let text = format!(
        "the policy is set, but {} runs at {}, which violates it",
        title(job),
        job.from
    );
    let help = format!(
        "{} gives the reason for each site",
        app_of_job(namespace, job.shown()).command(Action::Why)
    );
    let report = Report::new(Exit::Unplaceable, "no-suitable-site", text);
    Err(report.help(help).into())
}

/// Waits while data leaves the sites that the policy excludes, and names the data that remains.
async fn await_data(session: &Session, target: &Target, deadline: &Deadline) -> Outcome {
    let mut data = None;
    let has_settled = async {
        loop {
            let app = read(session, target).await?;
            data = ExcludedData::of(&app);
            let is_current =
                app["status"]["observedGeneration"].as_i64() >= app.view().generation();
            // An application without a site may have no owner that writes its status.
            let is_known = is_current || app.app_view().copies().count() == 0;
            if is_known && !data.iter().any(|data| data.is_changing) {
                return Outcome::Ok(());
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    };
    let ended = deadline.limit(has_settled).await;
    if let Some(data) = &data {
        (session.ui).note("warning: data remains at excluded sites, so PolicyMet is false:");
        for line in data.items.iter().chain([&data.remedy()]) {
            session.ui.note(&format!("  {line}"));
        }
    }
    ended.ok_or_else(|| {
        let text = "the policy is set, but it has not taken effect for all data yet";
        let why = target.key().command(Action::Why);
        Report::new(Exit::TimedOut, "timeout", text).help(format!("{why} shows the state"))
    })?
}

/// Runs the command.
///
/// # Errors
/// When the node refuses the policy, or it does not take effect in time.
pub async fn run(session: &Session, arguments: &SetArgs) -> Outcome {
    let SetArgs {
        common, settings, ..
    } = arguments;
    let target = Target::application(session, &arguments.app);
    let title = format!("the policy of {}", subject(&target));
    let (app, text, goal, jobs) = if *settings == Settings::default() {
        let app = read(session, &target).await?;
        let text = [vec![format!("{title}:")], lines(&app["spec"])].concat();
        (app, text, Goal::Running, Vec::new())
    } else {
        let written = common
            .write(
                session,
                &target,
                |spec| Ok(settings.apply(spec)),
                |_, _| Ok(()),
            )
            .await?;
        let done = if written.is_changed {
            "changed"
        } else {
            "unchanged"
        };
        let mut text = vec![format!("{title} is {done}{}", common.suffix())];
        if written.app.app_view().is_composed() && written.app.manifests().is_empty() {
            text.push("  it applies to all that you install there".to_owned());
        }
        if written.effects.iter().any(|it| it.0 == Effect::Moves) {
            tell_of_bare_pods(session, &target).await;
        }
        for (kind, effect) in written.effects {
            match common.output.is_table() && kind != Effect::Warning {
                true => text.push(format!("  {effect}")),
                false => session.ui.note(&effect),
            }
        }
        (written.app, text, written.goal, written.jobs)
    };
    if target.name == APP {
        tell_of_others(session, &target).await;
    }
    common.print(session, &app, &text)?;
    let standby = settings.standby.as_ref().map(|_| Goal::Condition {
        name: ConditionType::StandbyCurrent.as_str().to_owned(),
        status: "True".to_owned(),
    });
    let deadline = Deadline::new(Some(common.timeout), common.timeout);
    // The pods may restart for the standby, even after its first copy.
    let standby = standby.into_iter().flat_map(|goal| [goal, Goal::Running]);
    let goals = [goal].into_iter().chain(standby);
    for goal in goals.filter(|_| common.wait && has_pods(&app)) {
        wait::before(session, vec![target.clone()], &goal, &deadline).await?;
    }
    if common.wait {
        await_jobs(session, &target.namespace, &jobs, &deadline).await?;
        await_data(session, &target, &deadline).await?;
    }
    // Each call makes all nodes write a snapshot, so other settings do not ask for it.
    if common.wait && (!settings.require.is_empty() || *settings == Settings::default()) {
        super::secrets::await_removal(session, &target, &deadline).await?;
    }
    if common.wait && has_pods(&app) && settings.sites.is_some() {
        let app = read(session, &target).await?;
        let sites = app
            .app_view()
            .ready_sites()
            .and_then(|it| it.split_once('/'));
        let active = app.app_view().active().count().to_string();
        if let Some((ready, wanted)) =
            sites.filter(|(ready, wanted)| ready != wanted && active != *wanted)
        {
            let text = format!("the policy is set, but only {ready} of {wanted} sites run it");
            let help = format!(
                "{} says what the other sites lack",
                target.key().command(Action::Why)
            );
            return Err(Report::new(Exit::Unplaceable, "unplaceable", text)
                .help(help)
                .into());
        }
    }
    Ok(())
}
