//! `site close` and `site reopen`.

use krake_answers::closing::Closing;
use krake_model::member::NEWEST_LEVEL;
use serde_json::{Value, json};

use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::client::{Request, Resource, encode};

async fn set(session: &Session, site: &str, closed_at: Value) -> Outcome {
    let path = Resource::named("Site", "sites", false).object("", site);
    (session
        .client
        .merge(&path, &json!({"spec": {"closedAt": closed_at}})))
    .await?;
    Ok(())
}

fn described(closing: &Closing) -> String {
    let mut lines = Vec::new();
    if !closing.namespaces.is_empty() {
        let names = Vec::from_iter(closing.namespaces.iter().map(String::as_str));
        lines.push(format!(
            "these namespaces reach no other one and no private network: {}",
            names.join(", ")
        ));
    }
    lines.extend(
        closing
            .tightens_rights
            .then(|| "pods get only the strict permissions".to_owned()),
    );
    lines.extend(closing.effects.iter().cloned());
    lines
        .push("calls by address, or from code and images, are not known and not listed".to_owned());
    lines.join("\n  ")
}

pub(super) async fn close(session: &Session, site: &str, dry_run: bool) -> Outcome {
    let status: Value = session
        .client
        .send(&Request::get("/v1/status"))
        .await?
        .json()?;
    if status["level"].as_u64() < Some(NEWEST_LEVEL.into()) {
        let report = Report::new(
            Exit::Conflict,
            "level",
            "the upgrade of the federation is not finished",
        );
        return Err(report
            .help("upgrade all nodes, and run `krakectl upgrade finish`")
            .into());
    }
    let request = Request::get(format!("/v1/closing/{}", encode(site)));
    let closing: Closing = session.client.send(&request).await?.json()?;
    if closing.is_open {
        let report = Report::new(
            Exit::Conflict,
            "open",
            format!("the operator of {site} has chosen openness"),
        );
        return Err(report
            .help("remove `site.open` from its configuration, and restart its node")
            .into());
    } else if closing.is_done() {
        return session.ui.out(&format!("site/{site} already closed"));
    }
    let effect = format!(
        "after closing {site}:\n  {}\n`krakectl site reopen {site}` undoes it",
        described(&closing)
    );
    if dry_run || !session.asks() {
        session.ui.out(&effect)?;
    } else {
        session.confirm(&effect).await?;
    }
    if dry_run {
        return session.ui.out(&format!("site/{site} closed (dry run)"));
    }
    set(session, site, json!(closing.now)).await?;
    session.ui.out(&format!("site/{site} closed"))
}

pub(super) async fn reopen(session: &Session, site: &str) -> Outcome {
    set(session, site, Value::Null).await?;
    session.ui.out(&format!(
        "site/{site} reopened for its older and adopted namespaces"
    ))
}
