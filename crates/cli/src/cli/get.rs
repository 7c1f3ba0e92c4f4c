//! `get`: lists, single objects, and watches.

use std::collections::BTreeMap;

use krake_access::roles::FIELDS_OF_SITE;
use krake_model::Viewed as _;
use krake_model::cause::Cause;
use krake_model::legacy;
use serde_json::{Value, json};

use super::args::GetArgs;
use super::exit::Exit;
use super::format::Format;
use super::kinds::{self, Selection};
use super::login::Identity;
use super::output::{Grid, cell};
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use crate::client::{Listing, Request, Resource, WatchEvent, WatchEventKind, encode};

/// The columns of a server's table that are shown.
struct Columns {
    indexes: Vec<usize>,
    headings: Vec<String>,
    namespace: bool,
}

impl Columns {
    fn new(definitions: &[Value], wide: bool, namespace: bool) -> Self {
        let shown = definitions.iter().enumerate().filter(|(_, column)| {
            wide || column.get("priority").and_then(Value::as_i64).unwrap_or(0) == 0
        });
        let (indexes, mut headings): (Vec<usize>, Vec<String>) = shown
            .map(|(index, column)| {
                let name = column.get("name").and_then(Value::as_str);
                (index, name.unwrap_or_default().to_uppercase())
            })
            .unzip();
        if namespace {
            headings.insert(0, "NAMESPACE".to_owned());
        }
        Self {
            indexes,
            headings,
            namespace,
        }
    }

    /// The cells of a row without ages, which change all the time.
    fn state(&self, row: &Value) -> Vec<String> {
        let cells = self.headings.iter().zip(self.row(row));
        cells
            .filter(|(heading, _)| !matches!(heading.as_str(), "AGE" | "STANDBY"))
            .map(|(_, cell)| cell)
            .collect()
    }

    fn row(&self, row: &Value) -> Vec<String> {
        let cells = row.get("cells").and_then(Value::as_array);
        let mut texts: Vec<String> = self
            .indexes
            .iter()
            .map(|index| {
                cell(
                    cells
                        .and_then(|cells| cells.get(*index))
                        .unwrap_or(&Value::Null),
                )
            })
            .collect();
        if self.namespace {
            let namespace = row.pointer("/object/metadata/namespace");
            texts.insert(0, cell(namespace.unwrap_or(&Value::Null)));
        }
        texts
    }
}

/// Namespace and name of a row, as one text.
fn id_of(row: &Value) -> String {
    let text = |name: &str| {
        let found = row.pointer(&format!("/object/metadata/{name}"));
        found.and_then(Value::as_str).unwrap_or_default()
    };
    format!("{}/{}", text("namespace"), text("name"))
}

fn name_of(item: &Value) -> &str {
    let name = item
        .pointer("/metadata/name")
        .or_else(|| item.pointer("/object/metadata/name"));
    name.and_then(Value::as_str).unwrap_or_default()
}

fn query(arguments: &GetArgs, field: Option<String>) -> String {
    let mut pairs = Vec::new();
    if let Some(selector) = &arguments.selector {
        pairs.push(format!("labelSelector={}", encode(selector)));
    }
    let fields: Vec<String> = arguments
        .field_selector
        .iter()
        .cloned()
        .chain(field)
        .collect();
    if !fields.is_empty() {
        pairs.push(format!("fieldSelector={}", encode(&fields.join(","))));
    }
    if pairs.is_empty() {
        String::new()
    } else {
        format!("?{}", pairs.join("&"))
    }
}

fn collection(
    session: &Session,
    resource: &Resource,
    arguments: &GetArgs,
    name: Option<&str>,
) -> String {
    let namespace = (!arguments.all_namespaces).then_some(session.namespace.as_str());
    let path = resource.collection(namespace);
    let by_name = name.map(|name| format!("metadata.name={name}"));
    let path = format!("{path}{}", query(arguments, by_name));
    arguments.consistency.of(path)
}

/// Lists objects. A user who may not list those of all namespaces gets those of its own, and
/// the applications at the sites that it operates.
async fn list(
    session: &Session,
    resource: &Resource,
    arguments: &GetArgs,
    table: bool,
) -> Outcome<Listing> {
    let client = &session.client;
    let refusal = match client
        .list(&collection(session, resource, arguments, None), table)
        .await
    {
        Err(error) if error.is_forbidden() && arguments.all_namespaces && resource.namespaced => {
            error
        }
        listed => return Ok(listed?),
    };
    let mut all: Option<Listing> = None;
    let identity = Identity::of(client).await?;
    let mut parts = Vec::from_iter(
        identity
            .namespaces()
            .into_iter()
            .map(|one| (Some(one), None)),
    );
    for site in identity
        .sites()
        .iter()
        .filter(|_| resource.kind == "Application")
    {
        parts.extend(FIELDS_OF_SITE.map(|field| (None, Some(format!("{field}={site}")))));
    }
    for (namespace, field) in parts {
        let path = format!(
            "{}{}",
            resource.collection(namespace),
            query(arguments, field)
        );
        match (
            client.list(&arguments.consistency.of(path), table).await,
            &mut all,
        ) {
            (Err(error), _) if error.is_forbidden() => {}
            (more, Some(all)) => all.items.extend(more?.items),
            (first, None) => all = Some(first?),
        }
    }
    let (mut all, mut seen) = (all.ok_or(refusal)?, std::collections::BTreeSet::new());
    all.items
        .retain(|item| seen.insert(item.get("object").unwrap_or(item).app_view().key()));
    Ok(all)
}

/// Runs the command.
///
/// # Errors
/// When an object does not exist, or no node answers.
pub async fn run(session: &Session, arguments: &GetArgs) -> Outcome {
    let selections = kinds::select(session, &arguments.what).await?;
    if arguments.watch {
        return watch(session, arguments, &selections).await;
    }
    let usage = |text: &str| Failure::from(Report::new(Exit::Usage, "usage", text));
    let named = selections.iter().any(|s| !s.names.is_empty());
    if named && arguments.all_namespaces {
        return Err(usage("a name cannot be combined with --all-namespaces"));
    }
    if named && (arguments.selector.is_some() || arguments.field_selector.is_some()) {
        return Err(usage("names cannot be combined with selectors"));
    }
    if arguments.output.is_table() {
        return tables(session, arguments, &selections).await;
    }
    let mut items = Vec::new();
    let mut failure = None;
    for selection in &selections {
        if selection.names.is_empty() {
            let listing = list(session, &selection.resource, arguments, false).await?;
            items.extend(listing.items.into_iter().map(|item| (selection, item)));
        }
        for name in &selection.names {
            let path = selection.resource.object(&session.namespace, name);
            let path = arguments.consistency.of(path);
            match session.client.get(&path).await {
                Ok(object) => items.push((selection, object)),
                Err(error) if error.is_not_found() => collect(&mut failure, error.into()),
                Err(error) => return Err(error.into()),
            }
        }
    }
    print_objects(session, arguments, &selections, items)?;
    session.footer();
    failure.map_or(Ok(()), Err)
}

/// Adds the errors of another object.
fn collect(all: &mut Option<Failure>, failure: Failure) {
    match all {
        Some(all) => all.reports.extend(failure.reports),
        None => *all = Some(failure),
    }
}

fn print_objects(
    session: &Session,
    arguments: &GetArgs,
    selections: &[Selection],
    items: Vec<(&Selection, Value)>,
) -> Outcome {
    if arguments.output == Format::Name {
        let lines: Vec<String> = items
            .iter()
            .map(|(selection, item)| selection.resource.title(name_of(item)))
            .collect();
        return session.ui.out(&lines.join("\n"));
    }
    let mut objects: Vec<Value> = items.into_iter().map(|(_, item)| item).collect();
    let single = matches!(selections, [selection] if selection.names.len() == 1);
    let value = match objects.pop() {
        Some(object) if single => object,
        None if single => return Ok(()),
        last => {
            objects.extend(last);
            json!({"apiVersion": "v1", "kind": "List", "metadata": {}, "items": objects})
        }
    };
    session.ui.out(&arguments.output.print(&value))
}

async fn tables(session: &Session, arguments: &GetArgs, selections: &[Selection]) -> Outcome {
    let wide = arguments.output == Format::Wide;
    let mut failure = None;
    let mut printed = false;
    for selection in selections {
        let resource = &selection.resource;
        let mut listing = Listing::default();
        if selection.names.is_empty() {
            listing = list(session, resource, arguments, true).await?;
        }
        for name in &selection.names {
            let path = resource.object(&session.namespace, name);
            let path = arguments.consistency.of(path);
            match session.client.list(&path, true).await {
                Ok(one) => {
                    listing.columns = one.columns;
                    listing.items.extend(one.items);
                }
                Err(error) if error.is_not_found() => collect(&mut failure, error.into()),
                Err(error) => return Err(error.into()),
            }
        }
        if listing.items.is_empty() {
            if selection.names.is_empty() {
                let place = match (resource.namespaced, arguments.all_namespaces) {
                    (true, false) => format!(
                        " in namespace {} (use -A for all namespaces)",
                        session.namespace
                    ),
                    _ => String::new(),
                };
                session.ui.note(&format!("no {}{place}", resource.name));
            }
            continue;
        }
        let namespace = arguments.all_namespaces && resource.namespaced;
        let columns = Columns::new(&listing.columns, wide, namespace);
        let mut rows: Vec<Vec<String>> = listing.items.iter().map(|row| columns.row(row)).collect();
        if resource.name == "volumes" {
            // The volumes of one instant belong together.
            let keys = ["NAMESPACE", "APPLICATION", "INSTANT", "SITE"]
                .map(|key| columns.headings.iter().position(|one| one == key));
            rows.sort_by_cached_key(|row| keys.map(|at| row.get(at?).cloned()));
        }
        let text = Grid::new(columns.headings).render(&rows, !arguments.no_headers);
        let gap = if printed { "\n" } else { "" };
        session.ui.out(&format!("{gap}{text}"))?;
        printed = true;
        // The message is a wide column, but this one is the reason why the user looks.
        for row in listing.items.iter().filter(|_| !wide) {
            let mut cells = row["cells"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            let is_trouble = |cell: &&str| legacy::read(cell).is_some_and(Cause::is_of_container);
            if let Some(message) = cells.find(is_trouble) {
                session
                    .ui
                    .note(&format!("{}: {message}", name_of(&row["object"])));
            }
        }
    }
    session.footer();
    failure.map_or(Ok(()), Err)
}

async fn watch(session: &Session, arguments: &GetArgs, selections: &[Selection]) -> Outcome {
    let ([selection], true) = (selections, selections.iter().all(|s| s.names.len() <= 1)) else {
        let text = "--watch takes one kind and at most one name";
        return Err(Report::new(Exit::Usage, "usage", text).into());
    };
    let resource = &selection.resource;
    let name = selection.names.first().map(String::as_str);
    if let Some(name) = name {
        // A missing name is an error, as without -w.
        let path = resource.object(&session.namespace, name);
        session.client.send(&Request::get(path)).await?;
    }
    let table = arguments.output.is_table();
    let path = collection(session, resource, arguments, name);
    let (listing, mut watch) = session.client.watch(&path, table).await?;
    let namespace = arguments.all_namespaces && resource.namespaced;
    let wide = arguments.output == Format::Wide;
    let columns = Columns::new(&listing.columns, wide, namespace);
    let mut grid = Grid::new(columns.headings.clone());
    if table {
        let rows: Vec<Vec<String>> = listing.items.iter().map(|row| columns.row(row)).collect();
        session.ui.out(&grid.render(&rows, !arguments.no_headers))?;
    } else {
        for item in &listing.items {
            print_one(session, arguments, resource, item)?;
        }
    }
    session.footer();
    let mut shown: BTreeMap<String, Vec<String>> = listing
        .items
        .iter()
        .map(|item| (id_of(item), columns.state(item)))
        .collect();
    loop {
        let WatchEvent { kind, item, .. } = watch.next().await?;
        if table {
            let mut row = columns.row(&item);
            let state = columns.state(&item);
            if kind == WatchEventKind::Deleted {
                shown.remove(&id_of(&item));
            } else if shown.insert(id_of(&item), state.clone()) == Some(state) {
                // Only hidden columns changed.
                continue;
            }
            if kind == WatchEventKind::Deleted {
                row.push("(deleted)".to_owned());
            }
            session.ui.out(&grid.render(&[row], false))?;
        } else if kind != WatchEventKind::Deleted {
            print_one(session, arguments, resource, &item)?;
        }
    }
}

fn print_one(session: &Session, arguments: &GetArgs, resource: &Resource, item: &Value) -> Outcome {
    let text = match &arguments.output {
        Format::Name => resource.title(name_of(item)),
        // Each object is one document of the stream.
        Format::Yaml => format!("---\n{}", arguments.output.print(item)),
        Format::Json => super::output::to_json_line(item),
        other => other.print(item),
    };
    session.ui.out(&text)
}
