//! The values of the site's metrics, with their origins and times.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;
use krake_model::report::{METRICS_MAX, PUSHED, Reading};

use crate::ask::{Answers, Measured};
use crate::config::MetricSource;

/// Metrics that the node measures itself unless the site gives them.
pub const OWN: [&str; 2] = ["latency", "load"];
/// The largest number of metrics that a site can give. Its report has no room for more.
pub const GIVEN_MAX: usize = METRICS_MAX - OWN.len();

/// The longest problem of a source in a report, in bytes. All metrics may have one, and the size of
/// a report is limited.
const PROBLEM_BYTES_MAX: usize = 200;

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Origin {
    /// The configuration. Such a value does not age.
    Configured,
    /// The site's operator, over the node's socket.
    Pushed,
    /// A source with this name.
    Source(String),
}

#[derive(Clone, Debug, PartialEq)]
struct Entry {
    value: Option<f64>,
    /// `None` for configured values, and while there is no value.
    measured_at: Option<Timestamp>,
    origin: Origin,
    /// Why the source delivers no value at present.
    problem: String,
    /// The later values that the source gave with this one.
    future: Vec<(Timestamp, f64)>,
}

impl Entry {
    /// Takes the latest step of the future that has begun. Returns whether there is one.
    fn advance(&mut self, now: Timestamp) -> bool {
        let begun = self.future.partition_point(|(from, _)| *from <= now);
        let Some((from, value)) = self.future.drain(..begun).next_back() else {
            return false;
        };
        (self.value, self.measured_at) = (Some(value), Some(from));
        true
    }
}

/// How a source answered last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceState {
    /// Why it delivers no values for these metrics.
    pub problems: BTreeMap<String, String>,
    /// Whether it has been asked.
    pub is_asked: bool,
}

/// Metrics that a message names.
const NAMED_MAX: usize = 5;

impl SourceState {
    /// The metrics without values, and the reason, for messages. `None` if there are none.
    pub fn trouble(&self) -> Option<(String, String)> {
        let (first, problem) = self.problems.first_key_value()?;
        let names = self.problems.keys().take(NAMED_MAX);
        let mut names = names.map(String::as_str).collect::<Vec<_>>().join(", ");
        if let more @ 1.. = self.problems.len().saturating_sub(NAMED_MAX) {
            names.push_str(&format!(" and {more} more"));
        }
        let is_shared = self.problems.values().all(|other| other == problem);
        let reason = if is_shared {
            problem.clone()
        } else {
            format!("{first}: {problem}")
        };
        Some((names, reason))
    }
}

/// What an answer of a source changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct News {
    /// Whether the other sites should know at once.
    pub is_urgent: bool,
    /// Whether other metrics than before fail, or none any more.
    pub has_other_problems: bool,
}

/// The values of all metrics that the site gives.
#[derive(Clone, Debug, Default)]
pub struct Values {
    entries: BTreeMap<String, Entry>,
    /// The values in the configuration.
    configured: BTreeMap<String, f64>,
    /// The source of each metric that has one.
    planned: BTreeMap<String, String>,
    sources: BTreeMap<String, SourceState>,
}

impl Values {
    /// Applies another configuration. Values that operators have sent stay, unless the
    /// configuration has another value for them than before. A metric that now comes from a source
    /// keeps its old value until the source answers.
    pub fn configure(
        &mut self,
        configured: BTreeMap<String, f64>,
        sources: &[MetricSource],
        now: Timestamp,
    ) {
        let of_source = |source: &MetricSource| {
            let names = source.metrics.keys().cloned();
            let title = source.title();
            names
                .map(move |name| (name, title.clone()))
                .collect::<Vec<_>>()
        };
        let planned: BTreeMap<String, String> = sources.iter().flat_map(of_source).collect();
        let before = std::mem::replace(&mut self.configured, configured);
        self.entries.retain(|name, entry| {
            entry.origin == Origin::Pushed
                || planned.contains_key(name)
                || self.configured.contains_key(name)
        });
        for (name, value) in &self.configured {
            if before.get(name) != Some(value) || !self.entries.contains_key(name) {
                let entry = Entry {
                    value: Some(*value),
                    measured_at: None,
                    origin: Origin::Configured,
                    problem: String::new(),
                    future: Vec::new(),
                };
                self.entries.insert(name.clone(), entry);
            }
        }
        for (name, source) in &planned {
            let old = self.entries.remove(name);
            let origin = Origin::Source(source.clone());
            let entry = match old {
                Some(entry) if entry.origin == origin || entry.origin == Origin::Pushed => entry,
                old => Entry {
                    value: old.as_ref().and_then(|entry| entry.value),
                    // A configured value gets a time, or it would never grow old.
                    measured_at: old
                        .and_then(|entry| entry.measured_at.or(entry.value.map(|_| now))),
                    origin,
                    problem: String::new(),
                    future: Vec::new(),
                },
            };
            self.entries.insert(name.clone(), entry);
        }
        let titles: BTreeSet<&String> = planned.values().collect();
        self.sources.retain(|title, _| titles.contains(title));
        for title in titles {
            self.sources.entry(title.clone()).or_default();
        }
        self.planned = planned;
    }

    /// Takes values that the site's operator has sent.
    ///
    /// # Errors
    /// When the site would have too many metrics. Then nothing changes.
    pub fn push(&mut self, pushed: BTreeMap<String, f64>, now: Timestamp) -> Result<(), String> {
        let names: BTreeSet<&String> = self.entries.keys().chain(pushed.keys()).collect();
        if names.len() > GIVEN_MAX {
            return Err(format!(
                "the site would have {} metrics: {GIVEN_MAX} are possible",
                names.len()
            ));
        }
        for (name, value) in pushed {
            let entry = Entry {
                value: Some(value),
                measured_at: Some(now),
                origin: Origin::Pushed,
                problem: String::new(),
                future: Vec::new(),
            };
            self.entries.insert(name, entry);
        }
        Ok(())
    }

    /// Takes the answers of a source. After a failed one, the value follows the future that the
    /// source has given before. The last value stays, with its time.
    pub fn take(&mut self, source: &str, answers: Answers) -> News {
        self.take_at(source, answers, crate::now())
    }

    fn take_at(&mut self, source: &str, answers: Answers, now: Timestamp) -> News {
        let mut news = News::default();
        // A request may end just after another configuration has removed its source.
        let Some(state) = self.sources.get_mut(source) else {
            return news;
        };
        let mut problems = BTreeMap::new();
        for (name, answer) in answers {
            let is_planned = self.planned.get(&name).is_some_and(|title| title == source);
            let Some(entry) = self.entries.get_mut(&name).filter(|_| is_planned) else {
                continue;
            };
            match answer {
                Ok(Measured {
                    value,
                    at,
                    warning,
                    is_too_old,
                    future,
                }) => {
                    // What the operator has sent later is newer than this.
                    if entry.origin == Origin::Pushed && entry.measured_at > Some(at) {
                        continue;
                    }
                    let problem = warning.filter(|_| is_too_old).unwrap_or_default();
                    news.is_urgent |= entry.value != Some(value)
                        || entry.problem != problem
                        || entry.future != future;
                    if !problem.is_empty() {
                        problems.insert(name, problem.clone());
                    }
                    *entry = Entry {
                        value: Some(value),
                        measured_at: Some(at),
                        origin: Origin::Source(source.to_owned()),
                        problem,
                        future,
                    };
                }
                Err(problem) => {
                    let problem = limited(problem);
                    if entry.origin != Origin::Pushed {
                        news.is_urgent |= entry.advance(now) || entry.problem.is_empty();
                        entry.problem.clone_from(&problem);
                    }
                    problems.insert(name, problem);
                }
            }
        }
        news.has_other_problems = !problems.keys().eq(state.problems.keys());
        *state = SourceState {
            problems,
            is_asked: true,
        };
        news
    }

    /// The values for the site's report.
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        let entries = self.entries.iter();
        entries
            .filter_map(|(name, entry)| Some((name.clone(), entry.value?)))
            .collect()
    }

    /// The futures of the metrics that have one, by the names of [`Self::metrics`]. They are as of
    /// the source's last answer, so their first steps may have begun since.
    pub fn futures(&self) -> BTreeMap<String, Vec<(Timestamp, f64)>> {
        let entries = self.entries.iter();
        entries
            .filter(|(_, entry)| !entry.future.is_empty())
            .map(|(name, entry)| (name.clone(), entry.future.clone()))
            .collect()
    }

    /// The origins and times of the values that are not in the configuration.
    pub fn readings(&self) -> BTreeMap<String, Reading> {
        let entries = self.entries.iter();
        entries
            .filter_map(|(name, entry)| {
                let source = match &entry.origin {
                    Origin::Configured => return None,
                    Origin::Pushed => PUSHED.to_owned(),
                    Origin::Source(title) => title.clone(),
                };
                let reading = Reading {
                    measured_at: entry.measured_at,
                    source,
                    problem: entry.problem.clone(),
                };
                Some((name.clone(), reading))
            })
            .collect()
    }

    /// How each source answered last.
    pub fn sources(&self) -> &BTreeMap<String, SourceState> {
        &self.sources
    }
}

fn limited(mut problem: String) -> String {
    if problem.len() > PROBLEM_BYTES_MAX {
        let end = problem.floor_char_boundary(PROBLEM_BYTES_MAX - '…'.len_utf8());
        problem.truncate(end);
        problem.push('…');
    }
    problem
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: Timestamp = Timestamp::from_millis(1_764_000_000_123);

    fn after(seconds: i64) -> Timestamp {
        NOON.plus_millis(seconds * 1000)
    }

    fn source(name: &str, metrics: &[&str]) -> MetricSource {
        let metrics: Vec<String> = metrics.iter().map(|name| format!("{name} = 'q'")).collect();
        let text = format!(
            "name = '{name}'\ntype = 'file'\npath = '/f'\n[metrics]\n{}",
            metrics.join("\n")
        );
        toml::from_str(&text).unwrap()
    }

    fn configured(pairs: &[(&str, f64)]) -> BTreeMap<String, f64> {
        let pairs = pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), *value));
        pairs.collect()
    }

    fn measured(name: &str, value: f64, at: Timestamp) -> Answers {
        let answer = Ok(Measured {
            value,
            at,
            warning: None,
            is_too_old: false,
            future: Vec::new(),
        });
        Answers::from([(name.to_owned(), answer)])
    }

    fn failed(name: &str, problem: &str) -> Answers {
        Answers::from([(name.to_owned(), Err(problem.to_owned()))])
    }

    fn reading(at: Option<Timestamp>, source: &str, problem: &str) -> Reading {
        Reading {
            measured_at: at,
            source: source.to_owned(),
            problem: problem.to_owned(),
        }
    }

    #[test]
    fn a_failing_source_keeps_its_last_value_with_its_time() {
        let mut values = Values::default();
        values.configure(
            configured(&[("pue", 1.2)]),
            &[source("grid", &["carbon"])],
            NOON,
        );
        assert_eq!(values.metrics(), configured(&[("pue", 1.2)]));
        let none = BTreeMap::from([("carbon".to_owned(), reading(None, "grid", ""))]);
        assert_eq!(values.readings(), none);

        let news = values.take("grid", measured("carbon", 300.0, after(1)));
        assert!(news.is_urgent && !news.has_other_problems);
        let again = values.take("grid", measured("carbon", 300.0, after(31)));
        assert_eq!(again, News::default());

        for is_first in [true, false] {
            let news = values.take("grid", failed("carbon", "no answer"));
            assert_eq!(
                (news.is_urgent, news.has_other_problems),
                (is_first, is_first)
            );
        }
        assert_eq!(values.metrics()["carbon"], 300.0);
        let expected = reading(Some(after(31)), "grid", "no answer");
        assert_eq!(values.readings()["carbon"], expected);
        assert_eq!(values.sources()["grid"].problems["carbon"], "no answer");

        let news = values.take("grid", measured("carbon", 300.0, after(91)));
        assert!(news.is_urgent && news.has_other_problems);
        assert_eq!(
            values.readings()["carbon"],
            reading(Some(after(91)), "grid", "")
        );
    }

    #[test]
    fn a_future_outlasts_a_failure_but_not_a_sent_value() {
        let mut values = Values::default();
        let sources = [source("grid", &["carbon"])];
        values.configure(configured(&[("pue", 1.2)]), &sources, NOON);
        for (later, is_urgent) in [(200.0, true), (200.0, false), (100.0, true)] {
            let mut answers = measured("carbon", 300.0, NOON);
            for measured in answers.values_mut().flatten() {
                measured.future = vec![(after(900), later)];
            }
            assert_eq!(values.take("grid", answers).is_urgent, is_urgent);
        }
        values.take_at("grid", failed("carbon", "no answer"), after(1));
        let kept = BTreeMap::from([("carbon".to_owned(), vec![(after(900), 100.0)])]);
        assert_eq!(values.futures(), kept);
        values
            .push(configured(&[("carbon", 5.0)]), after(1))
            .unwrap();
        assert_eq!(values.futures(), BTreeMap::new());
    }

    #[test]
    fn the_value_of_a_failing_source_follows_its_future() {
        let mut values = Values::default();
        values.configure(configured(&[]), &[source("grid", &["price"])], NOON);
        let mut answers = measured("price", 0.1, NOON);
        for measured in answers.values_mut().flatten() {
            measured.future = vec![(after(900), 0.2), (after(1800), 0.3), (after(2700), 0.4)];
        }
        values.take("grid", answers);
        for (now, is_urgent, price, since) in [
            (899, true, 0.1, 0),
            (900, true, 0.2, 900),
            (901, false, 0.2, 900),
            (9000, true, 0.4, 2700),
            (90_000, false, 0.4, 2700),
        ] {
            let news = values.take_at("grid", failed("price", "no answer"), after(now));
            assert_eq!(
                (news.is_urgent, values.metrics()["price"]),
                (is_urgent, price)
            );
            let expected = reading(Some(after(since)), "grid", "no answer");
            assert_eq!(values.readings()["price"], expected);
        }
    }

    #[test]
    fn the_newest_measurement_counts_whether_sent_or_read() {
        let mut values = Values::default();
        values.configure(configured(&[]), &[source("grid", &["carbon"])], NOON);
        values
            .push(configured(&[("carbon", 5.0)]), after(10))
            .unwrap();
        values.take("grid", measured("carbon", 300.0, after(5)));
        values.take("grid", failed("carbon", "no answer"));
        assert_eq!(values.metrics()["carbon"], 5.0);
        assert_eq!(
            values.readings()["carbon"],
            reading(Some(after(10)), PUSHED, "")
        );
        assert_eq!(values.sources()["grid"].problems.len(), 1);
        values.take("grid", measured("carbon", 300.0, after(11)));
        assert_eq!(values.metrics()["carbon"], 300.0);
    }

    #[test]
    fn another_configuration_changes_only_what_it_names() {
        let mut values = Values::default();
        let before = configured(&[("carbon", 100.0), ("price", 0.1), ("pue", 1.2)]);
        values.configure(before, &[source("heat", &["heat"])], NOON);
        values
            .push(configured(&[("price", 0.2), ("pue", 1.3)]), after(1))
            .unwrap();
        values.take("heat", measured("heat", 7.0, after(2)));

        let now = configured(&[("price", 0.1), ("pue", 1.4)]);
        values.configure(now, &[source("grid", &["carbon"])], after(60));
        // The sent price stays, because the configured one is the same.
        let expected = configured(&[("carbon", 100.0), ("price", 0.2), ("pue", 1.4)]);
        assert_eq!(values.metrics(), expected);
        // It ages from now on.
        assert_eq!(
            values.readings()["carbon"],
            reading(Some(after(60)), "grid", "")
        );
        assert_eq!(
            values.take("heat", measured("heat", 8.0, after(61))),
            News::default()
        );
        assert!(!values.metrics().contains_key("heat"));
    }

    #[test]
    fn trouble_is_told_in_few_words() {
        let told = |problems: &[(&str, &str)]| {
            let problems = problems.iter();
            let problems = problems.map(|(name, why)| ((*name).to_owned(), (*why).to_owned()));
            let state = SourceState {
                problems: problems.collect(),
                is_asked: true,
            };
            let trouble = state.trouble();
            trouble.map(|(names, reason)| format!("{names}: {reason}"))
        };
        assert_eq!(told(&[]), None);
        let both = told(&[("a", "no answer"), ("b", "no answer")]);
        assert_eq!(both.as_deref(), Some("a, b: no answer"));
        let many = ["a", "b", "c", "d", "e", "f"].map(|name| (name, name));
        assert_eq!(
            told(&many).as_deref(),
            Some("a, b, c, d, e and 1 more: a: a")
        );
    }

    #[test]
    fn problems_and_numbers_of_metrics_have_limits() {
        let mut values = Values::default();
        values.configure(configured(&[]), &[source("grid", &["carbon"])], NOON);
        values.take("grid", failed("carbon", &"é".repeat(500)));
        let problem = &values.readings()["carbon"].problem;
        assert!(problem.len() <= PROBLEM_BYTES_MAX && problem.ends_with("é…"));
        let many = (0..GIVEN_MAX).map(|number| (format!("m{number}"), 1.0));
        let refused = values.push(many.collect(), NOON).unwrap_err();
        assert!(refused.contains("65 metrics: 64 are possible"), "{refused}");
        assert_eq!(values.metrics(), configured(&[]));
    }
}
