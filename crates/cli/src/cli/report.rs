//! Error messages: what failed, where and why, what to do, and a name to search for.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;

use anstyle::{AnsiColor, Style};
use miette::{
    GraphicalReportHandler, GraphicalTheme, LabeledSpan, MietteDiagnostic, NamedSource,
    ThemeCharacters, ThemeStyles,
};

use super::exit::Exit;
use crate::client::{Attempt, ClientError, Refusal};
use crate::context::ContextError;

/// A longer line is not shown as a snippet; only its place is named.
const LINE_BYTES_MAX: usize = 240;
/// The most errors that are shown at once. A single document may have almost as many.
const REPORTS_MAX: usize = 25;
/// The most places that are named for an error that occurs several times.
const PLACES_MAX: usize = 5;

/// An error as it is shown to the user.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The exit code of the command.
    pub exit: Exit,
    /// The name of the error, such as `krake::unknown-field`.
    pub slug: String,
    /// What failed.
    pub message: String,
    /// More lines about the error.
    pub notes: Vec<String>,
    /// The place of the error in a manifest or configuration file.
    pub snippet: Option<Snippet>,
    /// What the user can do.
    pub help: Vec<String>,
}

/// A place in a text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snippet {
    /// Name of the text, such as a file name.
    pub name: String,
    /// The text.
    pub text: Arc<str>,
    /// The places to mark, each with a label.
    pub labels: Vec<(Range<usize>, String)>,
}

/// Why a command failed.
#[derive(Debug, Clone, PartialEq)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// The errors to show; empty if the output already shows the problem.
    pub reports: Vec<Report>,
}

/// The result of a command.
pub type Outcome<T = ()> = Result<T, Failure>;

/// How errors are drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Look {
    /// With colours.
    pub color: bool,
    /// With box drawing characters.
    pub unicode: bool,
}

impl Failure {
    /// A failure with exit code `exit` that shows nothing more.
    pub const fn silent(exit: Exit) -> Self {
        Self {
            exit,
            reports: Vec::new(),
        }
    }

    /// A failure with several errors. The exit code is that of the first.
    pub fn all(reports: Vec<Report>) -> Self {
        Self {
            exit: reports.first().map_or(Exit::Failed, |report| report.exit),
            reports,
        }
    }

    /// The errors to show, and how many more there are. Errors that say the same become one, which
    /// names the other places.
    pub fn shown(&self) -> (Vec<Report>, usize) {
        let mut shown: Vec<(Report, Vec<String>)> = Vec::new();
        let mut more = 0;
        for report in &self.reports {
            let is_same = |(other, _): &&mut (Report, Vec<String>)| {
                let text = |report: &Report| {
                    (
                        report.slug.clone(),
                        report.message.clone(),
                        report.notes.clone(),
                    )
                };
                text(other) == text(report) && other.help == report.help
            };
            if let Some((_, places)) = shown.iter_mut().find(is_same) {
                places.extend(report.snippet.as_ref().map(Snippet::place));
            } else if shown.len() < REPORTS_MAX {
                shown.push((report.clone(), Vec::new()));
            } else {
                more += 1;
            }
        }
        let with_places = |(report, places): (Report, Vec<String>)| match places.len() {
            0 => report,
            count if count <= PLACES_MAX => report.note(format!("also at {}", places.join(", "))),
            count => {
                let first = places[..PLACES_MAX].join(", ");
                report.note(format!(
                    "also at {first} and {} more places",
                    count - PLACES_MAX
                ))
            }
        };
        (shown.into_iter().map(with_places).collect(), more)
    }
}

impl From<Report> for Failure {
    fn from(report: Report) -> Self {
        Self::all(vec![report])
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Report::from(error).into()
    }
}

impl From<ContextError> for Failure {
    fn from(error: ContextError) -> Self {
        Report::from(error).into()
    }
}

impl From<std::io::Error> for Failure {
    /// An error while printing.
    fn from(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Self::silent(Exit::BrokenPipe);
        }
        Report::new(
            Exit::Failed,
            "output",
            format!("the output cannot be written: {error}"),
        )
        .into()
    }
}

impl Report {
    /// An error named `krake::SLUG`.
    pub fn new(exit: Exit, slug: &str, message: impl Into<String>) -> Self {
        let slug = if slug.starts_with("krake::") {
            slug.to_owned()
        } else {
            format!("krake::{slug}")
        };
        Self {
            exit,
            slug,
            message: message.into(),
            notes: Vec::new(),
            snippet: None,
            help: Vec::new(),
        }
    }

    /// Adds a hint on what to do.
    #[must_use]
    pub fn help(mut self, help: impl Into<String>) -> Self {
        self.help.push(help.into());
        self
    }

    /// Adds a line with details.
    #[must_use]
    pub fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }

    /// Sets the place of the error.
    #[must_use]
    pub fn at(mut self, snippet: Snippet) -> Self {
        self.snippet = Some(snippet);
        self
    }

    /// The text for a terminal. It ends with a line break.
    pub fn render(&self, look: Look) -> String {
        let paint = |style: Style, text: &str| {
            if look.color {
                format!("{style}{text}{style:#}")
            } else {
                text.to_owned()
            }
        };
        let mut lines = self.message.lines();
        let mut text = format!(
            "{} {}  {}\n",
            paint(AnsiColor::Red.on_default().bold(), "error:"),
            paint(Style::new().bold(), lines.next().unwrap_or_default()),
            paint(Style::new().dimmed(), &format!("[{}]", self.slug)),
        );
        for line in lines {
            let _ = writeln!(text, "  {line}");
        }
        if let Some(snippet) = &self.snippet {
            text.push_str(&snippet.render(look));
        }
        for note in &self.notes {
            let _ = writeln!(text, "  {note}");
        }
        for help in &self.help {
            let word = paint(AnsiColor::Cyan.on_default(), "help:");
            let _ = writeln!(text, "  {word} {help}");
        }
        text
    }
}

impl Snippet {
    /// The place as `file:line:column`.
    pub fn place(&self) -> String {
        let at = self.labels.first().map_or(0, |(range, _)| range.start);
        let before = &self.text[..at.min(self.text.len())];
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        format!("{}:{line}:{column}", self.name)
    }

    fn has_long_lines(&self) -> bool {
        self.labels.iter().any(|(range, _)| {
            let start = self.text[..range.start].rfind('\n').map_or(0, |at| at + 1);
            // The snippet also shows the lines before and after.
            let before = self.text[..start.saturating_sub(1)]
                .rfind('\n')
                .map_or(start, |at| start - at);
            let after = self.text[start..].split('\n').take(2).map(str::len).max();
            before.max(after.unwrap_or(0)) > LINE_BYTES_MAX
        })
    }

    fn render(&self, look: Look) -> String {
        if self.has_long_lines() {
            let mut text = format!("  at {}\n", self.place());
            for (_, label) in self.labels.iter().filter(|(_, label)| !label.is_empty()) {
                let _ = writeln!(text, "  {label}");
            }
            return text;
        }
        let labels = self.labels.iter().map(|(range, label)| {
            let text = (!label.is_empty()).then(|| label.clone());
            LabeledSpan::new(text, range.start, range.len())
        });
        let diagnostic = MietteDiagnostic::new(String::new()).with_labels(labels);
        let source = NamedSource::new(&self.name, self.text.to_string());
        let report = miette::Report::new(diagnostic).with_source_code(source);
        let theme = GraphicalTheme {
            characters: if look.unicode {
                ThemeCharacters::unicode()
            } else {
                ThemeCharacters::ascii()
            },
            styles: if look.color {
                ThemeStyles::ansi()
            } else {
                ThemeStyles::none()
            },
        };
        let mut text = String::new();
        let handler = GraphicalReportHandler::new_themed(theme)
            .with_links(false)
            .with_context_lines(1)
            .with_wrap_lines(false)
            .with_width(200);
        if handler.render_report(&mut text, report.as_ref()).is_err() {
            return format!("  at {}\n", self.place());
        }
        // The first line repeats the message that is already printed above.
        let start = text
            .find(['╭', ','])
            .and_then(|at| text[..at].rfind('\n'))
            .map_or(0, |at| at + 1);
        let mut rest = text[start..].trim_end().to_owned();
        rest.push('\n');
        rest
    }
}

impl From<ContextError> for Report {
    fn from(error: ContextError) -> Self {
        let report = Self::new(Exit::Invalid, "context", error.to_string());
        match error {
            ContextError::Read { source, .. } | ContextError::Write { source, .. } => {
                report.note(source.to_string())
            }
            ContextError::Parse { source, .. } => {
                let mut report = report;
                report.notes = source.to_string().lines().map(str::to_owned).collect();
                report.help("a context has `servers`, `token_file` and `namespace`; `krakectl config set-context` writes one")
            }
            ContextError::Unknown { known, name, .. } => {
                let report = Self {
                    exit: Exit::NotFound,
                    slug: "krake::unknown-context".to_owned(),
                    ..report
                };
                if let Some(close) = closest(&name, known.iter().map(String::as_str)) {
                    return report.help(format!("did you mean `{close}`?"));
                }
                if known.is_empty() {
                    return report.help(
                        "there is no context yet; create one: `krakectl config set-context NAME --server URL`",
                    );
                }
                report.help(format!("contexts: {}", known.join(", ")))
            }
            ContextError::NoHome => report.help("name a file: --config FILE or KRAKE_CONFIG"),
            ContextError::TooLarge { .. } => report.help("is that the right file?"),
        }
    }
}

/// Lists each address with the reason why it did not answer.
fn addresses(mut report: Report, tried: &[Attempt]) -> Report {
    let width = tried.iter().map(|t| t.address.len()).max().unwrap_or(0);
    for (index, Attempt { address, reason }) in tried.iter().enumerate() {
        let word = if index == 0 { "tried" } else { "     " };
        report = report.note(format!("{word}  {address:<width$}   {reason}"));
    }
    report
}

impl From<ClientError> for Report {
    fn from(error: ClientError) -> Self {
        let message = error.to_string();
        match error {
            ClientError::Address { .. } => Self::new(Exit::Invalid, "address", message),
            ClientError::Tls(_) => Self::new(Exit::Invalid, "certificate", message),
            ClientError::NoAddress => Self::new(Exit::Invalid, "address", message)
                .help("name one: --server http://127.0.0.1:7443"),
            ClientError::Timeout { tried } => {
                let report = Self::new(Exit::TimedOut, "timeout", message);
                addresses(report, &tried)
                    .help("allow more time with --request-timeout; `krakectl status` shows whether there is a quorum")
            }
            ClientError::Unreachable { tried } => {
                let is_closed = |tried: &Attempt| {
                    tried.address.starts_with("unix:") && tried.reason == "permission denied"
                };
                let why = if tried.iter().any(is_closed) {
                    "only root and the user that runs the node may use its socket: run `sudo krakectl …`, or use a token: --server http://127.0.0.1:7443 --token-file FILE"
                } else if tried.iter().any(|one| one.reason.contains("invalid peer certificate")) {
                    "the node runs, but this context does not trust its certificate. A node that has lost its disk has a new CA: log in again with `krakectl login`, and write a new kubeconfig"
                } else {
                    "is a node running here? `systemctl status krake-node`; or start a playground: `krake-testnet up`"
                };
                let report = Self::new(Exit::Unreachable, "unreachable", message);
                addresses(report, &tried)
                    .help(why)
                    .help("use another address: --server http://HOST:PORT[,…], KRAKE_SERVER, or `krakectl config use-context NAME`")
            }
            ClientError::Unknown { .. } => Self::new(Exit::Failed, "unknown-outcome", message)
                .help("check whether the change was made before you repeat it"),
            ClientError::Overtaken => Self::new(Exit::Conflict, "unknown-outcome", message)
                .help("check the object (`krakectl get KIND NAME -o yaml`), and repeat the change only if it is still needed"),
            ClientError::PathTooLong { .. } => Self::new(Exit::Invalid, "name-too-long", message)
                .help("a name has at most 253 characters"),
            ClientError::Refused(refusal) => Self::from(*refusal),
            ClientError::Answer { source, .. } => Self::new(Exit::Failed, "answer", message)
                .note(source.to_string())
                .help("is there a krake-node at this address? `krakectl version` compares the versions"),
        }
    }
}

/// Converts a reason such as `NotFound` to `not-found`.
fn kebab(reason: &str) -> String {
    let mut text = String::new();
    for c in reason.chars() {
        if c.is_ascii_uppercase() && !text.is_empty() {
            text.push('-');
        }
        text.push(c.to_ascii_lowercase());
    }
    text
}

impl From<Refusal> for Report {
    fn from(refusal: Refusal) -> Self {
        let exit = Exit::of_status(refusal.code);
        let slug = match refusal.reason.as_str() {
            "" => format!("http-{}", refusal.code),
            code if code.starts_with("krake::") => code.to_owned(),
            reason => kebab(reason),
        };
        // The message of a refusal with causes lists them, too; here they are on lines of their
        // own.
        let (message, notes) = if refusal.causes.is_empty() {
            (refusal.message.clone(), Vec::new())
        } else {
            let notes = refusal
                .causes
                .iter()
                .flat_map(|cause| {
                    let text = if cause.field.is_empty() {
                        cause.message.clone()
                    } else {
                        format!("{}: {}", cause.field, cause.message)
                    };
                    text.lines().map(str::to_owned).collect::<Vec<_>>()
                })
                .collect();
            let message = refusal.message.lines().next().unwrap_or_default();
            let message = message.split(": ").next().unwrap_or(message);
            (message.trim_end_matches([':', ' ']).to_owned(), notes)
        };
        let mut report = Self::new(exit, &slug, message);
        report.notes = notes;
        match (refusal.code, refusal.reason.as_str()) {
            (401, _) => report.help("log in with `krakectl login`, or give a token: --token-file FILE, KRAKE_TOKEN_FILE, or a context with token_file; the data directory of the first site's node has admin.token"),
            (403, _) => report,
            (409, "Conflict") if refusal.message.contains("conflict") && !refusal.causes.is_empty() => report
                .help("another field manager owns these fields; overwrite them with --force-conflicts, or leave them out"),
            (409, _) => report,
            (404, "NotFound") => report.help(format!(
                "asked {}; `krakectl get … -A` lists all namespaces",
                refusal.served_by.as_deref().unwrap_or(&refusal.address)
            )),
            (429 | 503, _) => report.help(
                "try again; if the error persists, `krakectl status` shows which groups have no leader or no quorum",
            ),
            (500, _) => report.help(format!(
                "this is an error of the node at {}; see its log",
                refusal.address
            )),
            _ => report,
        }
    }
}

/// The entry of `known` that the user probably meant.
pub fn closest<'a>(word: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    known
        .map(|name| (strsim::damerau_levenshtein(name, word), name))
        .filter(|(distance, name)| *distance <= 2.max(name.len() / 3).min(word.len().max(1) - 1))
        .min()
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Look = Look {
        color: false,
        unicode: true,
    };

    #[test]
    fn a_place_is_drawn_with_its_label() {
        let text = "spec:\n  placement:\n    constrants:\n      - a\n";
        let start = text.find("constrants").unwrap();
        let report = Report::new(Exit::Invalid, "unknown-field", "unknown field `constrants`")
            .at(Snippet {
                name: "shop.yaml".to_owned(),
                text: text.into(),
                labels: vec![(start..start + 10, "did you mean `constraints`?".to_owned())],
            })
            .help("`krakectl init` writes an example");
        insta::assert_snapshot!(report.render(PLAIN));
        let ascii = Look {
            unicode: false,
            ..PLAIN
        };
        assert!(report.render(ascii).is_ascii());
    }

    #[test]
    fn equal_errors_are_one_with_several_places() {
        let text = "a\n".repeat(20);
        let error = |line: usize| {
            let label = (2 * line..2 * line + 1, "here".to_owned());
            Report::new(Exit::Invalid, "wrong", "this is wrong").at(Snippet {
                name: "x.yaml".to_owned(),
                text: text.as_str().into(),
                labels: vec![label],
            })
        };
        let other = Report::new(Exit::Invalid, "wrong", "that is wrong");
        let mut reports = vec![error(0), other.clone(), error(3)];
        let (shown, more) = Failure::all(reports.clone()).shown();
        assert_eq!(shown, [error(0).note("also at x.yaml:4:1"), other]);
        assert_eq!(more, 0);
        reports.extend((4..19).map(error));
        let (shown, _) = Failure::all(reports).shown();
        let note = &shown[0].notes[0];
        assert!(note.ends_with("x.yaml:8:1 and 11 more places"), "{note}");
    }

    #[test]
    fn an_endless_line_is_not_printed() {
        let text = "[".repeat(100_000);
        let report = Report::new(Exit::Invalid, "yaml", "too deep").at(Snippet {
            name: "x.yaml".to_owned(),
            text: text.into(),
            labels: vec![(300..301, "here".to_owned())],
        });
        let text = report.render(PLAIN);
        assert!(text.len() < 500 && text.contains("x.yaml:1:301"), "{text}");
    }

    #[test]
    fn all_addresses_are_named() {
        let error = ClientError::Unreachable {
            tried: vec![
                Attempt {
                    address: "http://127.0.0.1:7443".to_owned(),
                    reason: "connection refused".to_owned(),
                },
                Attempt {
                    address: "unix:///run/a.sock".to_owned(),
                    reason: "no such file or directory".to_owned(),
                },
            ],
        };
        insta::assert_snapshot!(Report::from(error).render(PLAIN));
    }

    #[test]
    fn a_socket_of_another_user_is_not_taken_for_a_node_that_is_down() {
        let tried = vec![Attempt {
            address: "unix:///run/krake/api.sock".to_owned(),
            reason: "permission denied".to_owned(),
        }];
        let text = Report::from(ClientError::Unreachable { tried }).render(PLAIN);
        assert!(!text.contains("is a node running"), "{text}");
        assert!(text.contains("--token-file"), "{text}");
    }

    #[test]
    fn only_close_words_are_proposed() {
        let known = ["constraints", "weights"];
        assert_eq!(
            closest("constrants", known.into_iter()),
            Some("constraints")
        );
        assert_eq!(closest("zebra", known.into_iter()), None);
        assert_eq!(closest("x", ["y"].into_iter()), None);
    }
}
