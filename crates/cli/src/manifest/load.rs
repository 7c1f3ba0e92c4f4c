//! Reads manifests from files, directories and stdin.

use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use krake_manifests::{Shared, is_of_federation, items, select};
use krake_workload::machines::{MACHINE, STACK};
use serde_json::Value;

use super::krake;
use super::wrap::{Wrap, several};
use super::yaml::{self, Node};
use super::{encoding, python_app};
use crate::cli::exit::Exit;
use crate::cli::report::{Failure, Outcome, Report, Snippet, closest};

/// Size limit of a file. No node accepts a larger request.
const FILE_BYTES_MAX: u64 = 3 * 1024 * 1024;
/// The most files that are read from one directory.
const FILES_MAX: usize = 1000;

/// The files that make a directory one for Kustomize.
const KUSTOMIZATIONS: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];

/// A text and its name.
#[derive(Debug, Clone)]
pub struct Source {
    /// Name of the file.
    pub name: String,
    /// The contents.
    pub text: Arc<str>,
}

/// One document of a file.
#[derive(Debug, Clone)]
pub struct Part {
    /// The file that it comes from.
    pub source: Source,
    /// Its values, with their places.
    pub node: Node,
}

/// An object to apply. It knows where each of its fields was written.
#[derive(Debug, Clone)]
pub struct Document {
    /// The object.
    pub object: Value,
    /// Its origin: the document itself, or the manifests that were wrapped in an Application.
    parts: Vec<Part>,
    wrapped: bool,
    /// What the user should know of how the object was read.
    pub notes: Vec<String>,
}

impl std::borrow::Borrow<Node> for Part {
    fn borrow(&self) -> &Node {
        &self.node
    }
}

impl Part {
    pub(super) fn snippet(&self, span: Range<usize>, label: impl Into<String>) -> Snippet {
        Snippet {
            name: self.source.name.clone(),
            text: Arc::clone(&self.source.text),
            labels: vec![(span, label.into())],
        }
    }

    fn is_ours(&self) -> bool {
        is_of_federation(&self.node)
            || krake::is_known(&self.node)
            || python_app::is_one(&self.node)
    }

    fn into_document(self) -> Outcome<Document> {
        match python_app::is_one(&self.node) {
            true => python_app::translate(self),
            false => Ok(Document::whole(self)),
        }
    }
}

impl Document {
    pub(super) fn whole(part: Part) -> Self {
        Self {
            object: part.node.to_value(),
            parts: vec![part],
            wrapped: false,
            notes: Vec::new(),
        }
    }

    /// The text at `pointer`; empty if there is none.
    pub fn text(&self, pointer: &str) -> &str {
        let found = self.object.pointer(pointer).and_then(Value::as_str);
        found.unwrap_or_default()
    }

    /// `metadata.name`
    pub fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    /// `metadata.namespace`
    pub fn namespace(&self) -> &str {
        self.text("/metadata/namespace")
    }

    /// `kind`
    pub fn kind(&self) -> &str {
        self.text("/kind")
    }

    /// The manifests, if this is an Application.
    pub fn manifests_mut(&mut self) -> Option<&mut Vec<Value>> {
        let manifests = self.object.pointer_mut("/spec/source/manifests")?;
        manifests.as_array_mut()
    }

    /// The part that contains `path`, and the path within that part.
    fn part<'a>(&self, path: &'a str) -> Option<(&Part, &'a str)> {
        if !self.wrapped {
            return Some((self.parts.first()?, path));
        }
        let rest = path.strip_prefix("spec.source.manifests[")?;
        let (index, rest) = rest.split_once(']')?;
        let part = self.parts.get(index.parse::<usize>().ok()?)?;
        Some((part, rest.trim_start_matches('.')))
    }

    /// The root of the document, if the object comes from a single one.
    pub fn root(&self) -> Option<&Node> {
        (!self.wrapped).then(|| self.parts.first().map(|part| &part.node))?
    }

    /// Marks a field such as `spec.placement.require[0]`.
    pub fn snippet(&self, path: &str, label: impl Into<String>) -> Option<Snippet> {
        let (part, path) = self.part(path)?;
        Some(part.snippet(part.node.place(path), label))
    }

    /// Marks the key of a field.
    pub fn key_snippet(&self, path: &str, key: &str, label: impl Into<String>) -> Option<Snippet> {
        let (part, path) = self.part(path)?;
        let span = part.node.at(path)?.entry(key)?.0.span.clone();
        Some(part.snippet(span, label))
    }

    /// Marks a place in a text field, `column` characters from its start.
    pub fn text_snippet(
        &self,
        path: &str,
        text: &str,
        column: usize,
        label: impl Into<String>,
    ) -> Option<Snippet> {
        let (part, path) = self.part(path)?;
        let span = part.node.place(path);
        let source = &part.source.text;
        // The text may be written with quotes and escapes. A place in it is only shown if the
        // source has it verbatim.
        let end = (span.end + 2).min(source.len());
        let found = source.get(span.start..end).and_then(|area| area.find(text));
        let span = found.map_or(span.clone(), |at| {
            let start = span.start + at;
            let here = text.char_indices().nth(column);
            match here {
                Some((offset, c)) => {
                    let word = text[offset..]
                        .find(|c: char| c.is_whitespace() || "=!<>(),[]".contains(c))
                        .filter(|width| *width > 0)
                        .unwrap_or(c.len_utf8().max(if c.is_alphanumeric() {
                            text.len() - offset
                        } else {
                            0
                        }));
                    start + offset..start + offset + word
                }
                None => start + text.len()..start + text.len(),
            }
        });
        Some(part.snippet(span, label))
    }

    /// Adds the place of a field to a report, if it is known.
    pub fn point(&self, report: Report, path: &str, label: impl Into<String>) -> Report {
        match self.snippet(path, label) {
            Some(snippet) => report.at(snippet),
            None => report,
        }
    }
}

fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    let exit = if error.kind() == std::io::ErrorKind::NotFound {
        Exit::NotFound
    } else {
        Exit::Failed
    };
    Report::new(exit, "file", format!("cannot read {}", path.display()))
        .note(
            error
                .to_string()
                .split(" (os error")
                .next()
                .unwrap_or_default()
                .to_lowercase(),
        )
        .into()
}

fn too_large(name: &str) -> Failure {
    Report::new(
        Exit::Invalid,
        "too-large",
        format!("{name} has more than {} MiB", FILE_BYTES_MAX / 1024 / 1024),
    )
    .help("an Application has at most 512 KiB; write one file for each")
    .into()
}

fn read(reader: impl Read, path: &Path, name: &str) -> Outcome<Source> {
    let mut bytes = Vec::new();
    reader
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| unreadable(path, &error))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(too_large(name));
    }
    let text = encoding::decode(bytes).map_err(|message| {
        Failure::from(
            Report::new(
                Exit::Invalid,
                "encoding",
                format!("{name} is not UTF-8 text"),
            )
            .note(message)
            .help("save it as UTF-8; manifests are YAML or JSON files"),
        )
    })?;
    Ok(Source {
        name: name.to_owned(),
        text: text.into(),
    })
}

fn files_in(directory: &Path, recursive: bool) -> Outcome<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut waiting = vec![directory.to_owned()];
    while let Some(directory) = waiting.pop() {
        let entries =
            std::fs::read_dir(&directory).map_err(|error| unreadable(&directory, &error))?;
        for entry in entries {
            let path = entry
                .map_err(|error| unreadable(&directory, &error))?
                .path();
            let extension = path
                .extension()
                .and_then(|e| e.to_str())
                .unwrap_or_default();
            if path.is_dir() && recursive {
                waiting.push(path);
            } else if path.is_file() && ["yaml", "yml", "json"].contains(&extension) {
                files.push(path);
            }
        }
        if files.len() > FILES_MAX {
            return Err(Report::new(
                Exit::Invalid,
                "too-many-files",
                format!(
                    "{} has more than {FILES_MAX} manifests",
                    directory.display()
                ),
            )
            .into());
        }
    }
    files.sort();
    Ok(files)
}

/// The error for a directory whose files are not manifests by themselves.
fn kustomized(directory: &Path, name: &str) -> Failure {
    let directory = directory.display();
    let message = format!("{directory} has a {name}, so Kustomize must build its manifests first");
    let command = format!("kubectl kustomize {directory} | krakectl apply --name NAME -f -");
    Report::new(Exit::Invalid, "kustomization", message)
        .help(command)
        .into()
}

/// Reads the arguments of `-f`: files, directories (their `.yaml`, `.yml` and `.json` files), and
/// `-` for stdin.
///
/// # Errors
/// When a file or directory cannot be read.
pub fn sources(inputs: &[PathBuf], recursive: bool) -> Outcome<Vec<Source>> {
    let mut sources = Vec::new();
    for input in inputs {
        if input.as_os_str() == "-" {
            sources.push(read(std::io::stdin().lock(), input, "<stdin>")?);
            continue;
        }
        let files = if input.is_dir() {
            if let Some(name) = KUSTOMIZATIONS
                .iter()
                .find(|name| input.join(name).is_file())
            {
                return Err(kustomized(input, name));
            }
            let files = files_in(input, recursive)?;
            if files.is_empty() {
                return Err(Report::new(
                    Exit::NotFound,
                    "no-manifests",
                    format!(
                        "there is no .yaml, .yml or .json file in {}",
                        input.display()
                    ),
                )
                .help("-R includes subdirectories")
                .into());
            }
            files
        } else {
            vec![input.clone()]
        };
        for path in files {
            let file = std::fs::File::open(&path).map_err(|error| unreadable(&path, &error))?;
            sources.push(read(file, &path, &path.display().to_string())?);
        }
    }
    Ok(sources)
}

/// The documents of a file, as they are written.
///
/// # Errors
/// When it cannot be read, or is not YAML.
pub fn values(file: &Path) -> Outcome<Vec<Value>> {
    let parts = parts(sources(&[file.to_owned()], false)?)?;
    Ok(parts.iter().map(|part| part.node.to_value()).collect())
}

/// Splits files into documents, and lists into their items.
fn parts(sources: Vec<Source>) -> Outcome<Vec<Part>> {
    let mut parts = Vec::new();
    let mut reports = Vec::new();
    for source in sources {
        match yaml::parse(&source.text) {
            Ok(nodes) => {
                for node in nodes {
                    match items(&node) {
                        Some(items) => parts.extend(items.iter().map(|item| Part {
                            source: source.clone(),
                            node: item.clone(),
                        })),
                        None => parts.push(Part {
                            source: source.clone(),
                            node,
                        }),
                    }
                }
            }
            Err(error) => reports.push(broken(&source, error)),
        }
    }
    if reports.is_empty() {
        Ok(parts)
    } else {
        Err(Failure::all(reports))
    }
}

fn broken(source: &Source, error: yaml::YamlError) -> Report {
    let report = if error.limit {
        Report::new(
            Exit::Invalid,
            "yaml-limit",
            format!("{} is nested too deeply, or is too large", source.name),
        )
        .help("nothing was sent; a file may have at most 64 levels and 250000 values, with aliases expanded. Is this really a manifest?")
    } else {
        Report::new(
            Exit::Invalid,
            "yaml",
            format!("{} is not valid YAML", source.name),
        )
        .help("nothing was sent; check the indentation, and put values with `:` or `{` in quotes")
    };
    match error.span {
        Some(span) => report.at(Snippet {
            name: source.name.clone(),
            text: Arc::clone(&source.text),
            labels: vec![(span, error.message)],
        }),
        None => report.note(error.message),
    }
}

/// The error for an object whose kind is missing, or that has the `apiVersion` of another group.
fn misnamed(part: &Part) -> Option<Report> {
    if let Some(report) = krake::refuse(part) {
        return Some(report);
    }
    let kind = part.node.text("kind").unwrap_or_default();
    if kind.is_empty() {
        let span = part.node.place("");
        let report = Report::new(Exit::Invalid, "no-kind", "the manifest has no kind")
            .at(part.snippet(span, "`kind` is missing"))
            .help("write `kind: Application`, or the kind of a Kubernetes object");
        return Some(report);
    }
    // `Event`, `Node` and `Application` are also kinds of others.
    let api = part.node.text("apiVersion").unwrap_or_default();
    let is_ours = matches!(kind, "Application" | "Site" | "Placement");
    let is_other = api.contains('/') && !api.contains("krake");
    (is_ours && !is_other).then(|| {
        let message = format!("{kind} belongs to krake.dev/v1, not to `{api}`");
        let span = part.node.place("apiVersion");
        Report::new(Exit::Invalid, "not-an-application", message)
            .at(part.snippet(span, "write `apiVersion: krake.dev/v1`"))
    })
}

/// The error for a kind that is almost that of a machine. Nodes do not list these kinds, because
/// they exist only among the manifests of an application.
fn misspelled_machine(part: &Part) -> Option<Report> {
    let kind = part.node.text("kind")?;
    let is_close = |name: &&str| {
        closest(
            &kind.to_lowercase(),
            [name.to_lowercase().as_str()].into_iter(),
        )
        .is_some()
    };
    let meant = [MACHINE, STACK]
        .into_iter()
        .find(|name| *name != kind && is_close(name))?;
    let message = format!("the federation has no kind `{kind}`");
    let place = part.snippet(part.node.place("kind"), format!("did you mean `{meant}`?"));
    Some(Report::new(Exit::Invalid, "unknown-kind", message).at(place))
}

/// The error for a Heat template or a file for cloud-init, which are fields of a manifest.
fn part_of_a_machine(part: &Part) -> Option<Report> {
    let (what, kind, field) = if part.node.get("kind").is_some() {
        return None;
    } else if part.node.get("heat_template_version").is_some() {
        ("a Heat template", STACK, "template")
    } else if part.source.text.trim_start().starts_with("#cloud-config") {
        ("user data for cloud-init", MACHINE, "userData")
    } else {
        return None;
    };
    let message = format!("{} is {what}, not a manifest", part.source.name);
    let help = format!(
        "nothing was sent; put its text below `spec.{field}: |` of a manifest with `apiVersion: krake.dev/v1` and `kind: {kind}`: see docs/machines.md"
    );
    Some(Report::new(Exit::Invalid, "no-kind", message).help(help))
}

/// The error for plain Kubernetes objects without `--name`: one for all of them.
fn unnamed(plain: &[Part]) -> Option<Report> {
    let first = plain.first()?;
    let kind = first.node.text("kind").unwrap_or_default();
    let file = &first.source.name;
    let (message, label) = match plain.len() {
        1 => (
            format!("{kind} is a Kubernetes object, not an Application"),
            String::new(),
        ),
        count => (
            format!("these are {count} Kubernetes objects, and no Application"),
            "the first one".to_owned(),
        ),
    };
    let stem = Path::new(file).file_stem().and_then(|stem| stem.to_str());
    let is_name = |stem: &&str| {
        let is_inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        stem.len() <= 63
            && stem.chars().all(is_inner)
            && !stem.starts_with('-')
            && !stem.ends_with('-')
    };
    let name = stem.filter(is_name).unwrap_or("NAME");
    let span = first.node.place("kind");
    let report = Report::new(Exit::Invalid, "not-an-application", message)
        .at(first.snippet(span, label))
        .help(format!(
            "to run them together as one Application, give it a name: --name {name}"
        ));
    Some(report)
}

/// Reads objects from files.
///
/// # Errors
/// Every document that is not a manifest, or that cannot be applied without --name.
pub fn documents(sources: Vec<Source>, wrap: &Wrap) -> Outcome<Vec<Document>> {
    let stays = sources.is_empty() && wrap.onto.is_some();
    let names = sources
        .iter()
        .map(|source| source.name.clone())
        .collect::<Vec<_>>();
    let (ours, mut plain): (Vec<Part>, Vec<Part>) =
        parts(sources)?.into_iter().partition(Part::is_ours);
    let misspelled = ours.iter().filter_map(misspelled_machine);
    let wrong = Vec::from_iter(misspelled.chain(plain.iter().filter_map(part_of_a_machine)));
    if !wrong.is_empty() {
        return Err(Failure::all(wrong));
    }
    let documents = ours.into_iter().map(Part::into_document);
    let mut documents = documents.collect::<Outcome<Vec<_>>>()?;
    if let (true, Some(name)) = (stays || !plain.is_empty(), &wrap.name) {
        let Shared { namespace, notes } =
            select(&mut plain).map_err(|namespaces| several(&plain, &namespaces))?;
        let manifests: Vec<Value> = plain.iter().map(|part| part.node.to_value()).collect();
        let mut object = wrap.application(name, manifests);
        if let Some(namespace) = namespace.filter(|_| wrap.onto.is_none()) {
            object["metadata"]["namespace"] = namespace.into();
        }
        documents.push(Document {
            object,
            parts: plain,
            wrapped: true,
            notes,
        });
    } else if !plain.is_empty() {
        let misnamed: Vec<Report> = plain.iter().filter_map(misnamed).collect();
        return Err(Failure::all(match misnamed.is_empty() {
            true => unnamed(&plain).into_iter().collect(),
            false => misnamed,
        }));
    } else if let (Some(name), Some(first)) = (&wrap.name, documents.first())
        && wrap.is_lost_on(&documents)
    {
        let report = Report::new(
            Exit::Invalid,
            "not-plain",
            format!("there are no plain manifests to wrap in an Application `{name}`"),
        )
        .help("nothing was sent; an Application already has a name and a placement: leave out --name and the constraints, and set `spec.placement` in the manifest");
        return Err(first
            .point(report, "kind", "this is a complete Application")
            .into());
    }
    if documents.is_empty() {
        return Err(Report::new(
            Exit::Invalid,
            "no-manifests",
            format!("there is no manifest in {}", names.join(", ")),
        )
        .help("`krakectl init` writes an example")
        .into());
    }
    Ok(documents)
}
