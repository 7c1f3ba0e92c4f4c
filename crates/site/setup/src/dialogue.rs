//! Gets the answer to a question: from its flag, from the terminal, or from its proposal.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};

use anyhow::{anyhow, bail};

/// A question, with what is known before it is asked.
pub(crate) struct Question<'a> {
    text: &'a str,
    flag: &'static str,
    given: Option<&'a str>,
    proposal: Option<String>,
}

impl<'a> Question<'a> {
    /// `given` is the value of the flag.
    pub(crate) const fn new(text: &'a str, flag: &'static str, given: Option<&'a str>) -> Self {
        Self {
            text,
            flag,
            given,
            proposal: None,
        }
    }

    /// An empty proposal means that the answer may be empty.
    pub(crate) fn proposing(self, proposal: Option<impl Into<String>>) -> Self {
        Self {
            proposal: proposal.map(Into::into),
            ..self
        }
    }
}

pub(crate) struct Dialogue {
    has_terminal: bool,
    accepts_proposals: bool,
    /// The last typed answer to each flag's question. It is proposed if the question comes again.
    typed: BTreeMap<&'static str, String>,
    /// How many answers were typed.
    count: usize,
}

pub(crate) fn show(text: &str) {
    // A terminal that is gone also ends the input.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

pub(crate) fn yes_or_no(answer: &str) -> anyhow::Result<bool> {
    match answer {
        "yes" | "y" | "true" => Ok(true),
        "no" | "n" | "false" => Ok(false),
        _ => bail!("write yes or no"),
    }
}

fn read(prompt: &str) -> anyhow::Result<String> {
    show(prompt);
    let mut line = String::new();
    if std::io::stdin().read_line(&mut line)? == 0 {
        show("\n");
        bail!("cancelled: nothing was changed");
    }
    Ok(line.trim().to_owned())
}

impl Dialogue {
    pub(crate) fn new(accepts_proposals: bool) -> Self {
        Self {
            has_terminal: std::io::stdin().is_terminal() && std::io::stderr().is_terminal(),
            accepts_proposals,
            typed: BTreeMap::new(),
            count: 0,
        }
    }

    pub(crate) const fn is_interactive(&self) -> bool {
        self.has_terminal && !self.accepts_proposals
    }

    /// Returns what `check` makes of the answer. A typed answer that it refuses is asked for again.
    pub(crate) fn ask<T>(
        &mut self,
        question: &Question<'_>,
        mut check: impl FnMut(&str) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let (text, flag) = (question.text, question.flag);
        let proposal = self.typed.get(flag).or(question.proposal.as_ref()).cloned();
        let accepted = proposal.as_deref().filter(|_| self.accepts_proposals);
        if let Some(answer) = question.given.or(accepted) {
            return check(answer).map_err(|error| anyhow!("{flag}: {error:#}"));
        }
        if !self.is_interactive() {
            let or = match proposal.as_deref() {
                None => String::new(),
                Some("") => ", or --yes to leave it empty".to_owned(),
                Some(proposal) => format!(", or --yes to accept `{proposal}`"),
            };
            bail!("no answer to \"{text}\": give {flag}{or}");
        }
        let prompt = match proposal.as_deref() {
            None => format!("{text}: "),
            Some("") => format!("{text} (optional): "),
            Some(proposal) => format!("{text} [{proposal}]: "),
        };
        loop {
            let line = Some(read(&prompt)?).filter(|line| !line.is_empty());
            let Some(answer) = line.or_else(|| proposal.clone()) else {
                continue;
            };
            match check(&answer) {
                Ok(value) => {
                    self.typed.insert(flag, answer);
                    self.count += 1;
                    return Ok(value);
                }
                Err(error) => show(&format!("  {error:#}\n")),
            }
        }
    }

    /// Runs several questions with a common check. It repeats them while that fails, if the
    /// operator can give other answers.
    pub(crate) async fn repeat<T>(
        &mut self,
        mut questions: impl AsyncFnMut(&mut Self) -> anyhow::Result<anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        loop {
            let before = self.count;
            match questions(self).await? {
                Err(error) if self.count > before => show(&format!("  {error:#}\n")),
                checked => return checked,
            }
        }
    }

    /// Asks whether to go on, unless all answers came from flags.
    pub(crate) fn confirm(&self, summary: &str) -> anyhow::Result<()> {
        if self.count == 0 {
            return Ok(());
        }
        let answer = read(&format!("{summary}\nContinue? [Y/n] "))?;
        match answer.to_lowercase().as_str() {
            "" | "y" | "yes" => Ok(()),
            _ => bail!("cancelled: nothing was changed"),
        }
    }
}
