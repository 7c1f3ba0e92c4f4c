//! Says which data a deletion puts at stake, and asks for the user's word.

use std::fmt::Write as _;

use krake_answers::stakes::lines;
use krake_model::Viewed as _;
use krake_model::keys::KEEP_VOLUMES;
use krake_model::stakes::Emptying;
use krake_workload::data::deletion::{Medium, data_of};
use serde_json::Value;

use crate::cli::report::Outcome;
use crate::cli::session::Session;
use crate::cli::stakes;
use crate::client::{ClientError, Resource};

/// The kind, the namespace and the name of an object.
type Named = (Resource, String, String);

/// Lists the applications with data at the sites among `objects`, and asks whether to remove these.
/// Scripts and dry runs get the list, too.
pub(super) async fn of_sites(
    session: &Session,
    objects: &[Named],
    how: Emptying,
    dry_run: bool,
) -> Outcome {
    let sites = objects.iter().filter(|(kind, ..)| kind.kind == "Site");
    let sites: Vec<&str> = sites.map(|(.., name)| name.as_str()).collect();
    if sites.is_empty() {
        return Ok(());
    }
    // A lost site must be removable also when the applications cannot be read.
    let fates = data_at(session, &sites, how).await.unwrap_or_else(|error| {
        format!("warning: the applications with data there are not known: {error}\n")
    });
    if session.asks() && !dry_run {
        let sites = sites.join(", ");
        let effect = format!("{fates}this permanently removes {sites} from the federation");
        return session.confirm(&effect).await;
    }
    if !fates.is_empty() {
        session.ui.note(fates.trim_end());
    }
    Ok(())
}

/// What happens to the data at sites that leave.
async fn data_at(session: &Session, sites: &[&str], how: Emptying) -> Result<String, ClientError> {
    let all = Vec::from_iter(sites.iter().map(|site| (*site).to_owned()));
    let mut text = String::new();
    for site in sites {
        let stakes = stakes::ask(session, (site, &all), how, false).await?;
        for line in lines(stakes.iter().filter(|one| one.is_cost()), how) {
            let _ = writeln!(text, "{line}");
        }
    }
    Ok(text)
}

/// Asks before the data of applications and kept volumes among `objects` is deleted.
pub(super) async fn of_data(session: &Session, objects: &[Named], keep_volumes: bool) -> Outcome {
    let (mut lines, mut help) = (Vec::new(), "That cannot be undone");
    for (resource, namespace, name) in objects {
        let is_app = resource.kind == "Application" && !keep_volumes;
        if !is_app && resource.kind != "Volume" {
            continue;
        }
        let found = match session.client.get(&resource.object(namespace, name)).await {
            Err(error) if error.is_not_found() => continue,
            Ok(app) if is_app => lines_of(&app, name),
            Err(error) if !error.is_forbidden() => return Err(error.into()),
            Err(_) if is_app => vec![format!("all volumes of {name}, which you may not read")],
            _ => vec![format!("the kept volume {name}")],
        };
        if is_app && !found.is_empty() {
            help = "That cannot be undone. --keep-volumes keeps the data of applications";
        }
        lines.extend(found);
    }
    if lines.is_empty() {
        return Ok(());
    }
    let lines = lines.join("\n  ");
    let effect = format!("this deletion affects the data of\n  {lines}\n{help}");
    session.confirm(&effect).await
}

/// The data of an application, unless its user has said to keep all of it.
fn lines_of(app: &Value, name: &str) -> Vec<String> {
    if app.view().is_marked(KEEP_VOLUMES) {
        return Vec::new();
    }
    let each = if app.app_view().ready_sites().is_some() {
        ", at each of its sites"
    } else {
        ""
    };
    let lines = data_of(app).into_iter().map(|data| {
        let medium = match data.medium {
            Medium::Claim => "claim",
            Medium::Disk => "disk",
        };
        let fate = if data.outlasts {
            "stays as a kept volume"
        } else {
            "is deleted"
        };
        format!("the {medium} {} of {name}{each}: {fate}", data.name)
    });
    lines.collect()
}
