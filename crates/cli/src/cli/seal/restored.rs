//! `seal --accept`: lists what a restored catalog takes back, and has a holder sign that.

use krake_seal::recovery::{Difference, Restored};

use super::{SealArgs, post};
use crate::cli::exit::Exit;
use crate::cli::output::Table;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;

const fn effect(one: &Difference) -> &'static str {
    match one.found {
        Restored::Earlier => "goes back to an earlier version",
        Restored::Deleted => "comes back after its deletion",
        Restored::Missing => "is dropped",
        Restored::Forged => "is not signed, and stays refused",
    }
}

fn refuse<'a>(all: impl Iterator<Item = &'a Difference>, why: &str, help: &str) -> Outcome {
    match Vec::from_iter(all.map(|one| &*one.object)).join(", ") {
        names if names.is_empty() => Ok(()),
        names => Err(
            Report::new(Exit::Conflict, "seal", format!("{why}: {names}"))
                .help(help)
                .into(),
        ),
    }
}

pub(super) async fn accept(session: &Session, arguments: &SealArgs) -> Outcome {
    let (ui, namespace) = (session.ui, &arguments.name);
    let send = async |accepted: Option<&[Difference]>| {
        let request = post(namespace, "/restored", &accepted).repeatable();
        session
            .client
            .send(&request)
            .await?
            .json::<Vec<Difference>>()
    };
    let all = send(None).await?;
    let table = Table::of(&all)
        .column("OBJECT", |one| &one.object)
        .column("EFFECT", |one| effect(one));
    ui.out(&match all.is_empty() {
        true => format!("the catalog has all objects of {namespace} as its users wrote them"),
        false => table.to_string(),
    })?;
    if all.iter().any(|one| one.found == Restored::Missing) {
        ui.note("warning: sites delete dropped objects with the next change at the latest, and keep only their volumes. The site may have the only copy of a dropped Secret: let its operator save that first");
    }
    if arguments.dry_run {
        return Ok(());
    }
    refuse(
        all.iter().filter(|one| one.has_old_key && !arguments.force),
        "nothing was accepted, because a removed holder knows the key that has signed these objects",
        "give --force if you trust the backup, or apply these objects again",
    )?;
    if !all.is_empty() {
        session
            .confirm("The sites get this state. Tokens and holders stay as they are")
            .await?;
    }
    let left = send(Some(&all)).await?;
    let count = all.iter().filter(|one| !left.contains(one)).count();
    if count > 0 {
        ui.out(&format!("accepted: {count} of {}", all.len()))?;
    }
    refuse(
        left.iter(),
        "these objects still cannot be verified",
        "write them again with `krakectl apply`, or delete them with kubectl",
    )
}
