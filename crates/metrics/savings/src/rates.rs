//! What a core, a GiB and a GPU use, emit and cost at each place in each hour.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::history::{History, Place};
use crate::power::{Load, Size, Watts};
use crate::records::Span;

/// The number of quantities. Arrays of this length have energy, carbon and cost, in this order.
pub(crate) const QUANTITIES: usize = 3;
/// The most averages that are remembered. Each has the size of one place's rates.
const AVERAGES_MAX: usize = 64;

/// The amount of one quantity for each part of a [`Load`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rate([f64; 4]);

impl Rate {
    pub(crate) fn of(self, load: &Load) -> f64 {
        self.0[0] * load[0] + self.0[1] * load[1] + self.0[2] * load[2] + self.0[3] * load[3]
    }

    fn times(self, factor: f64) -> Self {
        Self(self.0.map(|rate| rate * factor))
    }
}

/// A sum of rates, and the sum of their weights.
#[derive(Clone, Copy, Debug, Default)]
struct Sum(Rate, f64);

impl Sum {
    fn plus(self, rate: Option<Rate>, weight: f64) -> Self {
        let Some(Rate(rate)) = rate else {
            return self;
        };
        let Self(Rate(sum), weights) = self;
        let sum = std::array::from_fn(|at| sum[at] + rate[at] * weight);
        Self(Rate(sum), weights + weight)
    }
}

/// The rates of each hour of the window. A rate is absent if the place lacks a value for it.
pub(crate) type Hourly = [[Option<Rate>; QUANTITIES]];

#[derive(Debug)]
pub(crate) struct PlaceRates {
    pub(crate) hourly: Vec<[Option<Rate>; QUANTITIES]>,
    /// The sums of all hours before each one, so that a sum over any time takes two looks.
    before: Vec<[Sum; QUANTITIES]>,
    /// The watts of each day, by its first hour.
    watts: BTreeMap<usize, Watts>,
}

impl PlaceRates {
    fn new(history: &History, place: &Place, hours: usize) -> Self {
        let mut hourly = vec![[None; QUANTITIES]; hours];
        let mut of_days = BTreeMap::new();
        for day in &place.days {
            let watts = Rate([day.watts.core, day.watts.gib, day.watts.gpu, 1.0]);
            let first = history.hours_of(day).next();
            of_days.extend(first.map(|(at, _)| (at, day.watts.clone())));
            for (at, index) in history.hours_of(day) {
                let value = |metric: &str| *day.metrics.get(metric)?.get(index)?;
                let energy = value("pue").map(|pue| watts.times(pue / 1000.0));
                let by = |metric| Some(energy?.times(value(metric)?));
                hourly[at] = [energy, by("carbon"), by("price")];
            }
        }
        let mut sums = [Sum::default(); QUANTITIES];
        let before = hourly.iter().map(|rates| {
            let next = std::array::from_fn(|at| sums[at].plus(rates[at], 1.0));
            std::mem::replace(&mut sums, next)
        });
        Self {
            before: before.collect(),
            hourly,
            watts: of_days,
        }
    }

    /// A size at this place in an hour. A device with its own watts draws those at any baseline.
    pub(crate) fn load(&self, size: &Size, at: usize) -> Load {
        let day = (!size.devices.is_empty()).then(|| self.watts.range(..=at).next_back());
        day.flatten()
            .map_or([size.cores, size.gib, size.gpus, 0.0], |(_, watts)| {
                watts.load(size)
            })
    }

    /// The amount of a quantity over a span, and the number of its hours that have a value.
    pub(crate) fn over(&self, history: &History, span: Span, load: &Load, of: usize) -> (f64, f64) {
        let up_to = |time: i64| {
            let hours = history.hour.count((history.window.0, time));
            let at = (hours as usize).min(self.hourly.len() - 1);
            self.before[at][of].plus(self.hourly[at][of], hours - at as f64)
        };
        let (start, end) = (up_to(span.0), up_to(span.1));
        (end.0.of(load) - start.0.of(load), end.1 - start.1)
    }
}

/// The rates of all places.
#[derive(Debug)]
pub(crate) struct Rates<'a> {
    pub(crate) places: BTreeMap<&'a str, PlaceRates>,
    hours: usize,
}

/// Averages that were computed, by their places.
pub(crate) type Averages = BTreeMap<Option<Vec<String>>, Rc<Hourly>>;

impl<'a> Rates<'a> {
    pub(crate) fn new(history: &'a History) -> Self {
        let hours = history.times().len();
        let places = history.places.iter();
        let places =
            places.map(|(name, place)| (name.as_str(), PlaceRates::new(history, place, hours)));
        Self {
            places: places.collect(),
            hours,
        }
    }

    /// The mean of the allowed places that have a value, in each hour.
    pub(crate) fn average(
        &self,
        allowed: &Option<Vec<String>>,
        known: &mut Averages,
    ) -> Rc<Hourly> {
        if let Some(average) = known.get(allowed) {
            return Rc::clone(average);
        }
        let places = self.places.iter();
        let places: Vec<_> = places
            .filter(|(name, _)| admits(allowed.as_deref(), name))
            .collect();
        let mean = |at: usize, of: usize| {
            let rates = places.iter().map(|(_, place)| place.hourly[at][of]);
            let Sum(sum, count) = rates.fold(Sum::default(), |sum, rate| sum.plus(rate, 1.0));
            (count > 0.0).then(|| sum.times(1.0 / count))
        };
        let hours = (0..self.hours).map(|at| std::array::from_fn(|of| mean(at, of)));
        let average: Rc<Hourly> = hours.collect();
        if known.len() >= AVERAGES_MAX {
            known.clear();
        }
        known.insert(allowed.clone(), Rc::clone(&average));
        average
    }
}

/// Whether a place is among the allowed ones.
pub(crate) fn admits(allowed: Option<&[String]>, place: &str) -> bool {
    allowed.is_none_or(|allowed| allowed.iter().any(|one| one == place))
}
