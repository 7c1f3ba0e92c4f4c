//! Computes a report from the stored days and runs.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;
use krake_model::jobs::title_of;
use krake_model::plain::app_of;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::history::{Failure, History, within};
use crate::pieces::{Piece, Pieces, moves};
use crate::power::Size;
use crate::rates::{Averages, Hourly, PlaceRates, QUANTITIES, Rates, admits};
use crate::records::{Run, site_of};
use crate::tally::{Figures, Tally};

/// The most moves, failures and stays that a report lists. It keeps the newest.
const LISTED_MAX: usize = 1000;
/// The best single site must have values for this share of the time that the best-known one has.
/// Otherwise a site could win that has existed for one sunny hour.
const KNOWN_MIN: f64 = 0.9;

/// What the groups of a report are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum By {
    /// Applications.
    #[default]
    App,
    /// Namespaces.
    Namespace,
    /// Sites.
    Site,
}

/// What a report should show.
#[derive(Clone, Copy, Debug, Default)]
pub struct Question<'a> {
    /// Its groups.
    pub by: By,
    /// Only what ran at this site.
    pub site: Option<&'a str>,
    /// Whether to list where the applications ran.
    pub lists_stays: bool,
    /// The CPU and memory that each place offers, as far as that is known.
    pub capacities: &'a [(String, Size)],
}

/// An application, a namespace or a site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    /// Its name.
    pub name: String,
    /// Its figures.
    #[serde(flatten)]
    pub figures: Figures,
}

/// One hour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Point {
    /// Its start.
    pub time: Timestamp,
    /// Its figures.
    #[serde(flatten)]
    pub figures: Figures,
}

/// The start of an application at another place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Move {
    /// When the new copy started.
    pub time: Timestamp,
    /// The application's namespace.
    pub namespace: String,
    /// Its name, or a plain Job with its kind, as in `Job/train`.
    pub name: String,
    /// The place before.
    pub from: String,
    /// The new place.
    pub to: String,
    /// Whether the place before was lost, or could not run it.
    pub failover: bool,
}

/// The time of an application at one place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Stay {
    /// The place.
    pub site: String,
    /// The start.
    pub from: Timestamp,
    /// The end, unless the application is still there.
    pub to: Option<Timestamp>,
}

/// Estimates of energy, carbon and cost, compared with the baselines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The start of the first hour.
    pub since: Timestamp,
    /// The end.
    pub until: Timestamp,
    /// The length of an hour.
    pub hour_seconds: f64,
    /// What the groups are.
    pub by: By,
    /// All groups together.
    pub total: Figures,
    /// The groups, with the most carbon first.
    pub groups: Vec<Group>,
    /// Every hour, oldest first.
    pub series: Vec<Point>,
    /// The newest moves, oldest first.
    pub moves: Vec<Move>,
    /// The newest failures of sites, oldest first.
    pub failures: Vec<Failure>,
    /// Where the applications ran, if that was asked.
    pub stays: Vec<Stay>,
    /// The best single sites that could not have held all that the baseline puts there.
    #[serde(default)]
    pub too_small: Vec<String>,
}

/// The rates with which a piece is compared.
struct Elsewhere<'a> {
    average: &'a Hourly,
    first: Option<&'a PlaceRates>,
    best: [Option<&'a PlaceRates>; QUANTITIES],
}

/// A time at which cores and GiB come (1) or go (-1).
type Change = (i64, i8, [f64; 2]);

struct Sums<'a> {
    history: &'a History,
    rates: &'a Rates<'a>,
    question: Question<'a>,
    averages: Averages,
    groups: BTreeMap<String, Tally>,
    series: Vec<Tally>,
    moves: Vec<Move>,
    stays: Vec<Stay>,
    /// By quantity and best place.
    at_best: BTreeMap<(usize, &'a str), Vec<Change>>,
}

impl<'a> Sums<'a> {
    fn selects(&self, place: &str) -> bool {
        self.question.site.is_none_or(|site| site == site_of(place))
    }

    fn group(&mut self, run: &Run) -> &mut Tally {
        let name = match self.question.by {
            By::App if run.app.is_job() => app_of(&run.app.namespace).to_string(),
            By::App => run.app.to_string(),
            By::Namespace => run.app.namespace.clone(),
            By::Site => site_of(&run.place).to_owned(),
        };
        self.groups.entry(name).or_default()
    }

    /// Adds what `tally_of` gives for each hour of a piece, from its position and share.
    fn add(&mut self, piece: &Piece<'_>, tally_of: impl Fn(usize, f64) -> Tally) {
        if !self.selects(&piece.run.place) {
            return;
        }
        let mut all = Tally::default();
        for (at, share) in self.history.hours(piece.span) {
            let tally = tally_of(at, share);
            self.series[at].add(&tally);
            all.add(&tally);
        }
        self.group(piece.run).add(&all);
    }

    /// Adds an accounted piece. A second copy has no `elsewhere`: without moves it would not exist.
    fn add_accounted(&mut self, piece: &Piece<'_>, elsewhere: Option<&Elsewhere<'_>>) {
        let Some(here) = self.rates.places.get(piece.run.place.as_str()) else {
            return;
        };
        let history = self.history;
        self.add(piece, |at, share| {
            let earlier = history.earlier(piece.span, at, piece.run.waited);
            let load = here.load(&piece.run.size, at);
            let amounts = std::array::from_fn(|of| {
                let rate = here.hourly[at][of]?.of(&load);
                let actual = rate * share;
                let Some(elsewhere) = elsewhere else {
                    return Some([actual, 0.0, 0.0, 0.0, actual]);
                };
                // Where a baseline has no value, it claims neither a saving nor a loss.
                let with = |hourly: Option<&Hourly>| {
                    let part = |(at, share): (usize, f64)| {
                        let other = hourly.and_then(|hourly| hourly[at][of]);
                        other.map_or(rate, |other| other.of(&load)) * share
                    };
                    part(earlier[0]) + part(earlier[1])
                };
                let at_place = |place: Option<&PlaceRates>| with(place.map(|one| &one.hourly[..]));
                Some([
                    actual,
                    with(Some(elsewhere.average)),
                    at_place(elsewhere.first),
                    at_place(elsewhere.best[of]),
                    at_place(Some(here)),
                ])
            });
            let hours = if elsewhere.is_some() { share } else { 0.0 };
            Tally {
                unknown: amounts.map(|amount| amount.map_or(hours, |_| 0.0)),
                amounts,
                hours,
                usage: piece.run.size.times(share),
                ..Tally::default()
            }
        });
    }

    /// The place with the least of a quantity, among those that were allowed all the time.
    fn best(&self, pieces: &[Piece<'_>], of: usize) -> Option<&'a str> {
        let places = self.rates.places.iter().filter(|(name, _)| {
            let mut runs = pieces.iter().map(|piece| piece.run);
            runs.all(|run| admits(run.allowed.as_deref(), name))
        });
        let loads = Vec::from_iter(pieces.iter().filter_map(|piece| {
            let here = self.rates.places.get(piece.run.place.as_str())?;
            let (at, _) = self.history.hours(piece.span).next()?;
            Some((piece.span, here.load(&piece.run.size, at)))
        }));
        let sums = places.map(|(name, place)| {
            let parts = loads
                .iter()
                .map(|(span, load)| place.over(self.history, *span, load, of));
            let (amount, hours) = parts.fold((0.0, 0.0), |all, one| (all.0 + one.0, all.1 + one.1));
            (*name, amount / hours, hours)
        });
        let sums: Vec<_> = sums.collect();
        let most = sums.iter().map(|(.., hours)| *hours).fold(0.0, f64::max);
        let known = sums.into_iter();
        let known = known.filter(|(.., hours)| *hours > 0.0 && *hours >= most * KNOWN_MIN);
        let best = known.min_by(|one, other| one.1.total_cmp(&other.1));
        best.map(|(place, ..)| place)
    }

    /// Adds one slot of an application. Its runs are ordered by their starts.
    fn add_slot(&mut self, runs: &[Run]) {
        let pieces = Pieces::of(self.history, runs);
        let first = runs.first().map(|run| run.first.as_str());
        let first = first.and_then(|first| self.rates.places.get(first));
        let names: [_; QUANTITIES] = std::array::from_fn(|of| self.best(&pieces.single, of));
        let best = names.map(|name| self.rates.places.get(name?));
        for piece in &pieces.single {
            let (size, (from, to)) = ([piece.run.size.cores, piece.run.size.gib], piece.span);
            // The first quantity, energy, is not what sites are chosen for.
            for (of, name) in names.into_iter().enumerate().skip(1) {
                let changes = name.map(|name| self.at_best.entry((of, name)).or_default());
                changes
                    .into_iter()
                    .for_each(|all| all.extend([(from, 1, size), (to, -1, size)]));
            }
            let average = self.rates.average(&piece.run.allowed, &mut self.averages);
            let elsewhere = Elsewhere {
                average: &average,
                first,
                best,
            };
            self.add_accounted(piece, Some(&elsewhere));
        }
        for piece in &pieces.extra {
            self.add_accounted(piece, None);
        }
        for piece in &pieces.missing {
            self.add(piece, |_, missing| Tally {
                missing,
                ..Tally::default()
            });
        }
        self.add_moves(runs);
        // Plain Jobs run at many sites, which says nothing about their namespace.
        if self.question.lists_stays && !runs.iter().any(|run| run.of_jobs && run.app.is_plain()) {
            self.add_stays(runs);
        }
    }

    /// The best places at which the baseline exceeds the capacity at some time.
    fn too_small(&mut self) -> Vec<String> {
        let mut names = BTreeSet::new();
        for ((_, name), changes) in &mut self.at_best {
            let mut known = self.question.capacities.iter();
            let Some((_, capacity)) = known.find(|(place, _)| place == name) else {
                continue;
            };
            changes.sort_by_key(|(time, sign, _)| (*time, *sign));
            let (mut cores, mut gib) = (0.0, 0.0);
            for (_, sign, size) in changes {
                cores += size[0] * f64::from(*sign);
                gib += size[1] * f64::from(*sign);
                if cores > capacity.cores + 1e-6 || gib > capacity.gib + 1e-6 {
                    names.insert(*name);
                }
            }
        }
        names.into_iter().map(str::to_owned).collect()
    }

    fn add_moves(&mut self, runs: &[Run]) {
        let (since, until) = self.history.window;
        for (before, run) in moves(self.history, runs) {
            if !(since..until).contains(&run.from) || !self.selects(&run.place) {
                continue;
            }
            let span = (run.from, run.from + 1);
            self.add(&Piece { run, span }, |_, _| Tally {
                moves: 1,
                ..Tally::default()
            });
            self.moves.push(Move {
                time: Timestamp::from_millis(run.from),
                namespace: run.app.namespace.clone(),
                name: (run.app.job()).map_or_else(|| run.app.name.clone(), |job| title_of(&job)),
                from: before.to_owned(),
                to: run.place.clone(),
                failover: run.failover,
            });
        }
    }

    fn add_stays(&mut self, runs: &[Run]) {
        let mut stays: Vec<Stay> = Vec::new();
        for run in runs {
            let from = Timestamp::from_millis(run.from);
            let to = run.to.map(Timestamp::from_millis);
            // A lost site cannot end its run.
            if let Some(last) = stays.last_mut()
                && !self
                    .history
                    .places
                    .get(&last.site)
                    .is_some_and(|place| place.is_current)
            {
                last.to.get_or_insert(from);
            }
            let before = stays.iter_mut().rfind(|stay| stay.site == run.place);
            match before.filter(|_| run.continues) {
                Some(before) => before.to = to,
                None => stays.push(Stay {
                    site: run.place.clone(),
                    from,
                    to,
                }),
            }
        }
        let (since, until) = self.history.window;
        stays.retain(|stay| {
            stay.from.as_millis() < until && stay.to.is_none_or(|to| to.as_millis() > since)
        });
        self.stays.extend(stays);
    }
}

fn newest<T>(mut all: Vec<T>, time: impl Fn(&T) -> Timestamp) -> Vec<T> {
    all.sort_by_key(time);
    all.split_off(all.len().saturating_sub(LISTED_MAX))
}

impl Report {
    /// Computes the report about the applications of `runs`.
    pub fn new(history: &History, mut runs: Vec<Run>, question: Question<'_>) -> Self {
        let times = history.times();
        let rates = Rates::new(history);
        let mut sums = Sums {
            history,
            rates: &rates,
            question,
            averages: Averages::new(),
            groups: BTreeMap::new(),
            series: vec![Tally::default(); times.len()],
            moves: Vec::new(),
            stays: Vec::new(),
            at_best: BTreeMap::new(),
        };
        runs.sort_by_key(|run| (run.uid, run.slot, run.from));
        for runs in runs.chunk_by(|one, other| (one.uid, one.slot) == (other.uid, other.slot)) {
            sums.add_slot(runs);
        }
        let places = history.places.iter();
        let places = places.filter(|(name, _)| sums.selects(name));
        let spans = places.flat_map(|(_, place)| within(&place.spans, history.window));
        let accounted = spans.flat_map(|span| history.hours(span).map(|(at, _)| at));
        let accounted: BTreeSet<usize> = accounted.collect();
        let failures = history.failures(|place| sums.selects(place));
        let (too_small, mut total) = (sums.too_small(), Tally::default());
        sums.groups.values().for_each(|tally| total.add(tally));
        let groups = sums.groups.into_iter().map(|(name, tally)| Group {
            name,
            figures: tally.figures(false),
        });
        let mut groups: Vec<Group> = groups.collect();
        let carbon = |group: &Group| group.figures.actual.carbon_grams.unwrap_or(-1.0);
        groups.sort_by(|one, other| carbon(other).total_cmp(&carbon(one)));
        let series = times.into_iter().enumerate().map(|(at, time)| Point {
            time,
            figures: sums.series[at].figures(accounted.contains(&at)),
        });
        Self {
            since: Timestamp::from_millis(history.window.0),
            until: Timestamp::from_millis(history.window.1),
            hour_seconds: history.hour.millis() as f64 / 1000.0,
            by: question.by,
            total: total.figures(!accounted.is_empty()),
            groups,
            series: series.collect(),
            moves: newest(sums.moves, |one| one.time),
            failures: newest(failures, |one| one.from),
            stays: newest(sums.stays, |one| one.from),
            too_small,
        }
    }
}
