//! Progress on stderr: lines and counters that a terminal redraws.

use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

use super::{Ui, escape};

/// Shows the progress of the objects that are waited for.
#[derive(Debug)]
pub struct Board {
    ui: Ui,
    bars: Option<MultiProgress>,
}

/// The progress line of one object.
#[derive(Debug)]
pub struct Line {
    name: String,
    last: String,
    bar: Option<ProgressBar>,
}

impl Board {
    /// A board without lines.
    pub fn new(ui: Ui) -> Self {
        Self {
            ui,
            bars: (ui.terminal && !ui.quiet).then(MultiProgress::new),
        }
    }

    /// Adds the line of an object.
    pub fn line(&self, name: String) -> Line {
        let bar = self.bars.as_ref().map(|bars| {
            let bar = bars.add(ProgressBar::new_spinner());
            if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} {elapsed:.dim}") {
                bar.set_style(style);
            }
            bar.set_message(escape::text(&name));
            bar.enable_steady_tick(Duration::from_millis(120));
            bar
        });
        Line {
            name,
            last: String::new(),
            bar,
        }
    }

    /// Shows the state of an object, if it has changed.
    pub fn show(&self, line: &mut Line, state: &str) {
        if line.last == state {
            return;
        }
        state.clone_into(&mut line.last);
        let text = format!("{}  {state}", line.name);
        match (&self.bars, &line.bar) {
            (Some(bars), Some(bar)) => {
                let text = escape::text(&text);
                bar.set_message(text.clone());
                let _ = bars.println(text);
            }
            _ => self.ui.note(&text),
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Shows how many objects are done.
#[derive(Debug)]
pub struct Counter(ProgressBar);

impl Counter {
    /// A counter up to `total`. It is hidden without one, and unless a person watches.
    pub fn new(ui: Ui, doing: &'static str, total: Option<usize>) -> Self {
        let Some(total) = total.filter(|_| ui.terminal && !ui.quiet && !ui.verbose) else {
            return Self(ProgressBar::hidden());
        };
        let bar = ProgressBar::new(total as u64).with_finish(ProgressFinish::AndClear);
        if let Ok(style) =
            ProgressStyle::with_template("{msg} {pos} of {len} objects {elapsed:.dim}")
        {
            bar.set_style(style);
        }
        Self(bar.with_message(doing))
    }

    /// Counts one more object.
    pub fn count(&self) {
        self.0.inc(1);
    }
}
