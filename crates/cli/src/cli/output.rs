//! Printing: data to stdout, messages to stderr.
//!
//! All output passes through this module, which escapes what a terminal would interpret. Commands
//! do not escape anything themselves. Only `exec` writes directly, because a shell needs its bytes.

mod escape;
pub(super) mod progress;
mod table;

use std::io::{IsTerminal, Write};

use anstyle::Style;
use serde_json::Value;

pub use self::escape::{to_json, to_json_line, to_yaml};
pub use self::table::{Grid, Table, or_dash};
use super::report::{Look, Outcome, Report};

/// Where and how to print.
#[derive(Debug, Clone, Copy)]
pub struct Ui {
    /// Print only data and errors.
    pub quiet: bool,
    /// Print every request.
    pub verbose: bool,
    /// Whether stderr is a terminal.
    pub terminal: bool,
    /// How errors are drawn.
    pub look: Look,
}

impl Ui {
    /// Chooses colours and characters from the flags, the terminal and the locale.
    pub fn new(color: anstream::ColorChoice, quiet: bool, verbose: bool) -> Self {
        color.write_global();
        let stderr = std::io::stderr();
        let choice = anstream::AutoStream::choice(&stderr);
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"]
            .into_iter()
            .find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()));
        let unicode = locale.is_none_or(|locale| {
            let locale = locale.to_lowercase();
            locale.contains("utf-8") || locale.contains("utf8")
        });
        Self {
            quiet,
            verbose,
            terminal: stderr.is_terminal() && std::env::var_os("TERM").is_none_or(|t| t != "dumb"),
            look: Look {
                color: choice != anstream::ColorChoice::Never,
                unicode,
            },
        }
    }

    /// Prints data to stdout. It is escaped also for a pipe, which often ends at a terminal.
    pub fn out(&self, text: &str) -> Outcome {
        write_out(&escape::text(text))
    }

    /// Prints a line of a container's log to stdout. A pipe gets it without its colours, or
    /// unchanged with `--color always`.
    pub fn log(&self, line: &str) -> Outcome {
        if std::io::stdout().is_terminal() {
            return self.out(line);
        }
        write_out(line)
    }

    /// Prints the help of a command to stdout, with its colours.
    pub fn help(&self, command: &mut clap::Command) -> Outcome {
        write_out(&command.render_long_help().ansi().to_string())
    }

    /// Prints a message to stderr, unless `quiet` is set.
    pub fn note(&self, text: &str) {
        self.note_in(Style::new(), text);
    }

    /// Like [`Self::note`], in a style.
    pub fn note_in(&self, style: Style, text: &str) {
        if !self.quiet {
            let _ = writeln!(anstream::stderr(), "{style}{}{style:#}", escape::text(text));
        }
    }

    /// Prints a question to stderr. It ignores `quiet`, because the user has to answer.
    pub fn ask(&self, question: &str) {
        let _ = write!(anstream::stderr(), "{}", escape::text(question));
    }

    /// Prints an error to stderr.
    pub fn report(&self, report: &Report) {
        let text = escape::report(report).render(self.look);
        let _ = write!(anstream::stderr(), "{text}");
    }
}

/// Writes whole lines to stdout.
fn write_out(text: &str) -> Outcome {
    let mut stdout = anstream::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    if !text.is_empty() && !text.ends_with('\n') {
        stdout.write_all(b"\n")?;
    }
    stdout.flush()?;
    Ok(())
}

/// The text of a cell in a server's table.
pub fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) => number
            .as_f64()
            .map_or_else(|| number.to_string(), number_text),
        other => other.to_string(),
    }
}

/// Formats a number with at most three decimals.
pub fn number_text(number: f64) -> String {
    let text = format!("{number:.3}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text.is_empty() || text == "-0" {
        "0".to_owned()
    } else {
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        assert_eq!(number_text(0.300_000_1), "0.3");
        assert_eq!(number_text(41.0), "41");
        assert_eq!(number_text(-0.000_01), "0");
        assert_eq!(cell(&Value::Null), "-");
        assert_eq!(cell(&serde_json::json!(1.25)), "1.25");
    }
}
