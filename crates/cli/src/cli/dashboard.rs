//! `dashboard`: a link that logs a browser in with the rights of this command's user.

use clap::Args;
use http::Method;
use serde::Deserialize;

use super::browser;
use super::exit::Exit;
use super::report::{Outcome, Report};
use super::session::Session;
use crate::client::Request;

/// Arguments of `dashboard`.
#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// Only print the link
    #[arg(long)]
    no_browser: bool,
}

/// The answer of `/v1/session/tickets`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ticket {
    /// The path of the link, with the secret.
    path: String,
    valid_seconds: u64,
    /// Where a browser on the node's machine reaches the node.
    local_url: Option<String>,
}

/// Runs the command.
///
/// # Errors
/// When no node answers, or it has no address for browsers.
pub async fn run(session: &Session, arguments: &DashboardArgs) -> Outcome {
    let request = Request::write(Method::POST, "/v1/session/tickets", "application/json", "");
    let answer = session.client.send(&request.repeatable()).await?;
    let ticket: Ticket = answer.json()?;
    // Only the node that has made a ticket knows it.
    let node = match answer.address.starts_with("http") {
        true => Some(answer.address),
        false => ticket.local_url,
    };
    let node = node.ok_or_else(|| {
        let text = "this node listens only at its socket, which a browser cannot use";
        Report::new(Exit::Failed, "no-address", text)
            .help("set api.listen in its configuration, such as [\"127.0.0.1:7443\"]")
    })?;
    let link = format!("{}{}", node.trim_end_matches('/'), ticket.path);
    session.ui.out(&link)?;
    let minutes = ticket.valid_seconds / 60;
    let note = format!("this link logs one browser in as you, within {minutes} minutes");
    session.ui.note(&note);
    // Without a desktop, xdg-open starts a browser for terminals, which cannot show the dashboard.
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_browser = ["BROWSER", "DISPLAY", "WAYLAND_DISPLAY"]
        .into_iter()
        .any(is_set);
    if has_browser && !arguments.no_browser {
        browser::open(&link);
    }
    Ok(())
}
