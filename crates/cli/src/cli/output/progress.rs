//! Progress on stderr: lines and counters that a terminal redraws.

use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

use super::{Ui, escape};

/// How often a log gets another line in which only numbers have changed.
const NUMBERS_INTERVAL: Duration = Duration::from_secs(5);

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
    /// When numbers were last printed for this state.
    counted_at: Option<Instant>,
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
            counted_at: None,
            bar,
        }
    }

    /// Shows the state of an object, if it has changed.
    pub fn show(&self, line: &mut Line, state: &str) {
        self.show_with(line, state, "");
    }

    /// The same with numbers that change all the time. A terminal redraws them in place.
    pub fn show_with(&self, line: &mut Line, state: &str, numbers: &str) {
        let is_new = line.last != state;
        state.clone_into(&mut line.last);
        let gap = if numbers.is_empty() { "" } else { "  " };
        let text = format!("{}  {state}{gap}{numbers}", line.name);
        let is_due = line
            .counted_at
            .is_none_or(|at| at.elapsed() >= NUMBERS_INTERVAL);
        if let (Some(bars), Some(bar)) = (&self.bars, &line.bar) {
            let text = escape::text(&text);
            bar.set_message(text.clone());
            if is_new {
                let _ = bars.println(text);
            }
        } else if is_new || (is_due && !numbers.is_empty()) {
            line.counted_at = (!numbers.is_empty()).then(Instant::now);
            self.ui.note(&text);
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
