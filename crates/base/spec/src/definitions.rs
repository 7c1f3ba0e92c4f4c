//! What the metrics of a federation mean, and what a site's values are worth to a decision.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::time::Duration;

use krake_model::forecast::HOURS_MAX;
use krake_model::metric::{
    DEFAULT_STICKINESS, MetricDefinition, MetricSpec, PlacementDefaultsSpec, WhenMissing,
    default_definitions, default_weights,
};

use crate::FieldError;
use crate::constraint::{check_key, unknown_metric};
use crate::expression::Expression;

/// The metric that an application itself changes.
pub const LOAD: &str = "load";
/// Metrics that an operator may define beside the built-in ones. All nodes keep them in memory.
pub const METRICS_MAX: usize = 256;
/// Labels that every site has. A metric of the same name would change what constraints mean.
const LABELS: [&str; 7] = [
    "site",
    "eu",
    "operator",
    "country",
    "location",
    "place",
    "grid-zone",
];

/// The metrics of a federation, with the defaults for applications.
///
/// It dereferences to the units and ranges by name, which is all that most code needs.
#[derive(Clone, Debug, PartialEq)]
pub struct Definitions {
    metrics: BTreeMap<String, MetricDefinition>,
    rules: BTreeMap<String, Rules>,
    /// Derived metrics, each after those that it uses.
    derived: Vec<(String, Expression)>,
    /// The metrics that each derived one is computed from, also through other derived ones.
    inputs: BTreeMap<String, BTreeSet<String>>,
    /// The metrics without which a site is not considered.
    excluding: BTreeSet<String>,
    /// What operators can change of each metric.
    pub specs: BTreeMap<String, MetricSpec>,
    /// The weights and the stickiness of applications that set none.
    pub defaults: PlacementDefaultsSpec,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Rules {
    allowed: Vec<f64>,
    max_age: Option<Duration>,
    when_missing: WhenMissing,
    assumed: Option<f64>,
}

impl Deref for Definitions {
    type Target = BTreeMap<String, MetricDefinition>;

    fn deref(&self) -> &Self::Target {
        &self.metrics
    }
}

impl From<BTreeMap<String, MetricDefinition>> for Definitions {
    /// Metrics without rules, as every federation has them when it is founded.
    fn from(metrics: BTreeMap<String, MetricDefinition>) -> Self {
        Self {
            metrics,
            rules: BTreeMap::new(),
            derived: Vec::new(),
            inputs: BTreeMap::new(),
            excluding: BTreeSet::new(),
            specs: BTreeMap::new(),
            defaults: PlacementDefaultsSpec::without_forecasts(default_weights()),
        }
    }
}

impl Default for Definitions {
    /// The metrics of a new federation, without derived ones.
    fn default() -> Self {
        default_definitions().into()
    }
}

/// The values of one site, or of one of its backends.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Values {
    /// The values that count for all applications.
    pub current: BTreeMap<String, f64>,
    /// Values that only count for applications that run at the site, because they are too old.
    pub old: BTreeMap<String, f64>,
    /// How long this result holds. `None` if no value gets too old.
    pub lasts: Option<Duration>,
}

impl Definitions {
    /// Puts the metrics of a federation together. Metrics that cannot be used are left out, because
    /// a node of another version may have accepted them.
    pub fn new(specs: BTreeMap<String, MetricSpec>, defaults: PlacementDefaultsSpec) -> Self {
        let parse = |(name, spec): (&String, &MetricSpec)| {
            let expression = Expression::parse(spec.expression.as_ref()?).ok()?;
            Some((name.clone(), expression))
        };
        let mut expressions: BTreeMap<String, Expression> =
            specs.iter().filter_map(parse).collect();
        let mut metrics: BTreeMap<String, MetricDefinition> = specs
            .iter()
            .filter(|(name, spec)| spec.expression.is_none() || expressions.contains_key(*name))
            .map(|(name, spec)| (name.clone(), spec.definition()))
            .collect();
        let mut derived = Vec::new();
        let mut inputs = BTreeMap::<String, BTreeSet<String>>::new();
        loop {
            let is_ready = |expression: &Expression| {
                let used = expression.metrics();
                !used.iter().any(|name| expressions.contains_key(*name))
            };
            let next = expressions.iter().find(|(_, one)| is_ready(one));
            let Some(name) = next.map(|(name, _)| name.clone()) else {
                break;
            };
            if let Some(expression) = expressions.remove(&name) {
                let mut all = BTreeSet::new();
                for used in expression.metrics() {
                    all.insert(used.to_owned());
                    all.extend(inputs.get(used).into_iter().flatten().cloned());
                }
                inputs.insert(name.clone(), all);
                derived.push((name, expression));
            }
        }
        // What is left uses itself.
        metrics.retain(|name, _| !expressions.contains_key(name));
        let rules = specs.iter().map(|(name, spec)| {
            let max_age = spec.max_age.as_deref();
            let rules = Rules {
                allowed: spec.allowed_values.clone(),
                max_age: max_age.and_then(|text| humantime::parse_duration(text).ok()),
                when_missing: spec.when_missing,
                assumed: spec.assumed,
            };
            (name.clone(), rules)
        });
        let excludes = |(name, spec): (&String, &MetricSpec)| {
            (spec.when_missing == WhenMissing::Exclude).then(|| name.clone())
        };
        Self {
            excluding: specs.iter().filter_map(excludes).collect(),
            rules: rules.collect(),
            metrics,
            derived,
            inputs,
            specs,
            defaults,
        }
    }

    /// Whether the load of a site changes the value of this metric.
    pub fn depends_on_load(&self, metric: &str) -> bool {
        metric == LOAD || self.inputs(metric).is_some_and(|all| all.contains(LOAD))
    }

    /// All metrics that a derived one is computed from. `None` if the metric is not derived.
    pub fn inputs(&self, metric: &str) -> Option<&BTreeSet<String>> {
        self.inputs.get(metric)
    }

    /// The number of hours whose mean a score uses, with the present one.
    pub fn look_ahead_hours(&self) -> usize {
        self.defaults.look_ahead_hours.unwrap_or(1) as usize
    }

    /// What a move must gain in a metric, in its unit.
    pub fn min_gain(&self, metric: &str) -> Option<f64> {
        let definition = self.get(metric)?;
        let set = self.defaults.min_gain.get(metric).copied();
        Some(set.unwrap_or(DEFAULT_STICKINESS * (definition.max - definition.min)))
    }

    /// The same as a share of the metric's range.
    pub fn min_gain_share(&self, metric: &str) -> f64 {
        let both = self.min_gain(metric).zip(self.get(metric));
        both.map_or(0.0, |(gain, one)| gain / (one.max - one.min))
    }

    /// Whether a site without a value for this metric is left out by new applications that use it.
    pub fn excludes_unknown(&self, metric: &str) -> bool {
        !self.excluding.is_empty() && self.excluding.contains(metric)
    }

    /// The metrics that a derived one is computed from, with the values that were used, and whether
    /// they were assumed. `None` if the metric is not derived.
    pub fn parts(
        &self,
        metric: &str,
        values: &BTreeMap<String, f64>,
    ) -> Option<Vec<(String, f64, bool)>> {
        let (_, expression) = self.derived.iter().find(|(name, _)| name == metric)?;
        let part = |name: &str| match values.get(name) {
            Some(value) => Some((name.to_owned(), *value, false)),
            None => Some((name.to_owned(), self.rules.get(name)?.assumed?, true)),
        };
        Some(expression.metrics().into_iter().filter_map(part).collect())
    }

    /// What reported values are worth to decisions. `age` says how long ago a value was measured,
    /// and `None` for one that does not age.
    pub fn judge(
        &self,
        reported: BTreeMap<String, f64>,
        age: impl Fn(&str) -> Option<Duration>,
    ) -> Values {
        let mut values = Values::default();
        let mut all = BTreeMap::new();
        for (name, value) in reported {
            let rules = self.rules.get(&name);
            let is_allowed = |rules: &Rules| {
                let mut allowed = rules.allowed.iter();
                rules.allowed.is_empty() || allowed.any(|one| *one == value)
            };
            if !rules.is_none_or(is_allowed) {
                continue;
            }
            all.insert(name.clone(), value);
            let limit = rules.and_then(|rules| rules.max_age);
            let left = limit
                .zip(age(&name))
                .map(|(limit, age)| limit.checked_sub(age));
            let keeps = rules.is_some_and(|rules| rules.when_missing == WhenMissing::Last);
            match left {
                Some(None) if !keeps => {
                    values.old.insert(name, value);
                    continue;
                }
                Some(Some(left)) if !keeps => {
                    values.lasts = Some(values.lasts.map_or(left, |lasts| lasts.min(left)));
                }
                _ => {}
            }
            values.current.insert(name, value);
        }
        self.derive(&mut values.current, |_| true);
        if !values.old.is_empty() {
            self.derive(&mut all, |_| true);
            all.retain(|name, _| !values.current.contains_key(name));
            values.old = all;
        }
        values
    }

    /// Computes the derived metrics that `is_meant`. One that lacks a value is left out.
    fn derive(&self, metrics: &mut BTreeMap<String, f64>, is_meant: impl Fn(&str) -> bool) {
        for (name, expression) in self.derived.iter().filter(|(name, _)| is_meant(name)) {
            let mut assumed = Vec::new();
            for used in expression.metrics() {
                let value = self.rules.get(used).and_then(|rules| rules.assumed);
                if let (Some(value), false) = (value, metrics.contains_key(used)) {
                    assumed.push(used.to_owned());
                    metrics.insert(used.to_owned(), value);
                }
            }
            let value = expression.evaluate(metrics);
            for used in assumed {
                metrics.remove(&used);
            }
            match value {
                Some(value) => metrics.insert(name.clone(), value),
                None => metrics.remove(name),
            };
        }
    }

    /// Computes all derived metrics again, after other values have changed.
    pub fn derive_all(&self, metrics: &mut BTreeMap<String, f64>) {
        self.derive(metrics, |_| true);
    }

    /// Computes the metrics that depend on the load again, for another load.
    pub fn derive_from_load(&self, metrics: &mut BTreeMap<String, f64>) {
        self.derive(metrics, |name| self.depends_on_load(name));
    }
}

/// Checks a metric that an operator defines. `others` are the other metrics of the federation; it
/// may include the one that is changed.
///
/// # Errors
/// Everything that is wrong.
pub fn check_metric(
    name: &str,
    spec: &MetricSpec,
    others: &BTreeMap<String, MetricSpec>,
) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut error = |path: &str, message: String| {
        errors.push(FieldError {
            path: path.to_owned(),
            message,
        });
    };
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if check_key(name).is_err() || !name.chars().all(is_name) {
        let shown = name.escape_debug();
        error(
            "metadata.name",
            format!("`{shown}` must have at most 63 letters, digits, `_` and `-`"),
        );
    } else if LABELS.contains(&name) {
        error(
            "metadata.name",
            format!("`{name}` is a label of every site, so constraints would change their meaning"),
        );
    }
    if others.len() >= METRICS_MAX && !others.contains_key(name) {
        error(
            "metadata.name",
            format!("a federation has at most {METRICS_MAX} metrics"),
        );
    }
    // Also refuses what is not a number.
    if !(spec.min < spec.max && spec.min.is_finite() && spec.max.is_finite()) {
        error(
            "spec.max",
            format!(
                "{} must be greater than spec.min, which is {}",
                spec.max, spec.min
            ),
        );
    }
    if let Some(age) = &spec.max_age
        && !humantime::parse_duration(age).is_ok_and(|age| !age.is_zero())
    {
        error(
            "spec.maxAge",
            format!("`{}` is not a duration such as `10m`", age.escape_debug()),
        );
    }
    if let Some(text) = &spec.expression {
        match Expression::parse(text) {
            Err(message) => error("spec.expression", message),
            Ok(expression) => {
                if let Some(message) = wrong_use(name, &expression, others) {
                    error("spec.expression", message);
                }
            }
        }
        if spec.max_age.is_some() || !spec.allowed_values.is_empty() {
            error(
                "spec.expression",
                "maxAge and allowedValues belong to the metrics that the expression uses"
                    .to_owned(),
            );
        }
    }
    errors
}

/// Why a metric cannot have this expression: it uses an unknown metric, or itself.
fn wrong_use(
    name: &str,
    expression: &Expression,
    others: &BTreeMap<String, MetricSpec>,
) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut left: Vec<String> = expression
        .metrics()
        .into_iter()
        .map(str::to_owned)
        .collect();
    while let Some(used) = left.pop() {
        if used == name {
            return Some(format!("`{name}` would be computed from itself"));
        }
        let Some(spec) = others.get(&used) else {
            let known = others.iter();
            let known = known.map(|(name, spec)| (name.clone(), spec.definition()));
            return Some(unknown_metric(&used, &known.collect()));
        };
        if !seen.insert(used) {
            continue;
        }
        if let Some(Ok(inner)) = spec.expression.as_deref().map(Expression::parse) {
            left.extend(inner.metrics().into_iter().map(str::to_owned));
        }
    }
    None
}

/// Checks the defaults for applications.
///
/// # Errors
/// Everything that is wrong.
pub fn check_defaults(
    spec: &PlacementDefaultsSpec,
    metrics: &BTreeMap<String, MetricDefinition>,
) -> Vec<FieldError> {
    let mut errors = crate::check::check_weights("spec.weights", &spec.weights, metrics);
    let mut error = |field: &str, message: String| {
        let path = format!("spec.{field}");
        errors.push(FieldError { path, message });
    };
    if let Some(wrong) = spec.stickiness.filter(|one| !(0.0..=1.0).contains(one)) {
        error("stickiness", format!("{wrong} must be between 0 and 1"));
    }
    let hours = spec.look_ahead_hours;
    if let Some(wrong) = hours.filter(|one| !(1..=HOURS_MAX as u32).contains(one)) {
        error(
            "lookAheadHours",
            format!("{wrong} must be between 1 and {HOURS_MAX}"),
        );
    }
    for (name, gain) in &spec.min_gain {
        let field = format!("minGain.{name}");
        match metrics.get(name) {
            None => error(&field, unknown_metric(name, metrics)),
            Some(metric) if !(0.0..=metric.max - metric.min).contains(gain) => {
                let (range, unit) = (metric.max - metric.min, &metric.unit);
                error(
                    &field,
                    format!("{gain:?} must be between 0 and {range} {unit}, the metric's range"),
                );
            }
            Some(_) => {}
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use krake_model::metric::{Direction, built_in};

    use super::*;

    fn values(pairs: &[(&str, f64)]) -> BTreeMap<String, f64> {
        let pairs = pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), *value));
        pairs.collect()
    }

    fn specs() -> BTreeMap<String, MetricSpec> {
        built_in(&default_definitions())
    }

    fn definitions(change: impl FnOnce(&mut BTreeMap<String, MetricSpec>)) -> Definitions {
        let mut specs = specs();
        change(&mut specs);
        Definitions::new(specs, PlacementDefaultsSpec::default())
    }

    #[test]
    fn emissions_count_pue_and_reused_heat_and_assume_what_a_site_does_not_say() {
        let definitions = definitions(|_| {});
        let of = |pairs: &[(&str, f64)]| definitions.judge(values(pairs), |_| None).current;
        let whole = of(&[
            ("carbon", 300.0),
            ("pue", 1.5),
            ("erf", 0.2),
            ("price", 0.2),
        ]);
        assert_eq!(whole["emissions"], 360.0);
        assert!((whole["energy_cost"] - 0.3).abs() < 1e-12);
        let little = of(&[("carbon", 100.0)]);
        assert_eq!(little["emissions"], 160.0);
        assert!(!little.contains_key("pue") && !little.contains_key("energy_cost"));
        let parts = definitions.parts("emissions", &little).unwrap();
        let expected = [
            ("carbon", 100.0, false),
            ("erf", 0.0, true),
            ("pue", 1.6, true),
        ];
        assert_eq!(
            parts,
            expected.map(|(name, value, is)| (name.to_owned(), value, is))
        );
        assert_eq!(definitions.parts("carbon", &little), None);
    }

    #[test]
    fn a_value_that_is_too_old_counts_only_where_the_application_runs() {
        for (when_missing, counts) in [
            (WhenMissing::Worst, false),
            (WhenMissing::Exclude, false),
            (WhenMissing::Last, true),
        ] {
            let definitions = definitions(|specs| {
                let carbon = specs.get_mut("carbon").unwrap();
                carbon.max_age = Some("10m".to_owned());
                carbon.when_missing = when_missing;
            });
            let at = |seconds: u64| {
                let reported = values(&[("carbon", 300.0), ("price", 0.1)]);
                definitions.judge(reported, |name| {
                    (name == "carbon").then_some(Duration::from_secs(seconds))
                })
            };
            let young = at(60);
            assert_eq!(young.current["carbon"], 300.0);
            let lasts = (!counts).then_some(Duration::from_secs(540));
            assert_eq!((young.lasts, young.old.len()), (lasts, 0));
            let old = at(601);
            assert_eq!(old.current.contains_key("carbon"), counts);
            assert_eq!(old.current.contains_key("emissions"), counts);
            assert_eq!(old.old.contains_key("carbon"), !counts);
            assert_eq!(old.old.contains_key("emissions"), !counts);
            assert!(old.current.contains_key("price") && !old.old.contains_key("price"));
        }
    }

    #[test]
    fn values_that_are_not_allowed_are_missing() {
        let definitions = definitions(|specs| {
            let zone = MetricSpec {
                max: 5.0,
                allowed_values: vec![0.0, 1.0, 4.0, 5.0],
                ..MetricSpec::default()
            };
            specs.insert("heat_demand_zone_6".to_owned(), zone);
        });
        let known = |value| {
            let values = definitions.judge(values(&[("heat_demand_zone_6", value)]), |_| None);
            values.current.contains_key("heat_demand_zone_6")
        };
        assert!(known(4.0) && !known(3.0));
    }

    #[test]
    fn what_depends_on_the_load_is_computed_for_another_load() {
        let definitions = definitions(|specs| {
            let derived = |expression: &str| MetricSpec {
                max: 1.0,
                expression: Some(expression.to_owned()),
                ..MetricSpec::default()
            };
            specs.insert("idle".to_owned(), derived("1 - load"));
            specs.insert("a_idle".to_owned(), derived("idle * 2"));
        });
        assert!(definitions.depends_on_load("a_idle") && !definitions.depends_on_load("carbon"));
        let mut metrics = definitions
            .judge(values(&[("load", 0.5)]), |_| None)
            .current;
        assert_eq!((metrics["idle"], metrics["a_idle"]), (0.5, 1.0));
        metrics.insert(LOAD.to_owned(), 0.75);
        definitions.derive_from_load(&mut metrics);
        assert_eq!((metrics["idle"], metrics["a_idle"]), (0.25, 0.5));
    }

    #[test]
    fn the_default_stickiness_is_between_0_and_1() {
        let errors = [0.0, 1.0, 1.1].map(|stickiness| {
            let spec = PlacementDefaultsSpec {
                stickiness: Some(stickiness),
                ..PlacementDefaultsSpec::without_forecasts(default_weights())
            };
            check_defaults(&spec, &default_definitions()).len()
        });
        assert_eq!(errors, [0, 0, 1]);
    }

    #[test]
    fn a_minimum_gain_needs_a_metric_and_is_in_its_unit() {
        let spec = PlacementDefaultsSpec {
            min_gain: [("carbn".to_owned(), 1.0), ("price".to_owned(), 6.0)].into(),
            look_ahead_hours: Some(49),
            ..PlacementDefaultsSpec::without_forecasts(default_weights())
        };
        let errors = check_defaults(&spec, &default_definitions());
        let paths: Vec<_> = errors.iter().map(|error| &error.path).collect();
        assert_eq!(
            paths,
            [
                "spec.lookAheadHours",
                "spec.minGain.carbn",
                "spec.minGain.price"
            ]
        );
        assert!(errors[2].message.contains("0.5 EUR/kWh"), "{errors:?}");
    }

    #[test]
    fn a_wrong_metric_is_refused_with_its_field() {
        let wrong = |name: &str, change: &dyn Fn(&mut MetricSpec)| {
            let mut spec = MetricSpec {
                max: 5.0,
                direction: Direction::HigherIsBetter,
                ..MetricSpec::default()
            };
            change(&mut spec);
            let errors = check_metric(name, &spec, &specs());
            let errors = errors
                .into_iter()
                .map(|error| format!("{}: {}", error.path, error.message));
            errors.collect::<Vec<_>>().join("\n")
        };
        let expression = |text: &'static str| {
            move |spec: &mut MetricSpec| spec.expression = Some(text.to_owned())
        };
        assert_eq!(wrong("heat_demand_zone_1", &|_| {}), "");
        assert_eq!(wrong("heat", &expression("energy_cost * 2")), "");
        for (found, part) in [
            (
                wrong("country", &|_| {}),
                "metadata.name: `country` is a label",
            ),
            (wrong("a/b", &|_| {}), "metadata.name: `a/b` must have"),
            (wrong("a.b", &|_| {}), "metadata.name: `a.b` must have"),
            (
                wrong("heat", &|spec| spec.min = 5.0),
                "spec.max: 5 must be greater",
            ),
            (wrong("heat", &|spec| spec.min = f64::NAN), "spec.max"),
            (
                wrong("heat", &|spec| spec.max_age = Some("soon".to_owned())),
                "spec.maxAge",
            ),
            (
                wrong("heat", &expression("carbn * 2")),
                "Did you mean `carbon`?",
            ),
            (
                wrong("heat", &expression("heat + 1")),
                "computed from itself",
            ),
            (
                wrong("pue", &expression("emissions / 2")),
                "`pue` would be computed from itself",
            ),
        ] {
            assert!(found.contains(part), "{found}");
        }
    }

    #[test]
    fn metrics_that_use_each_other_are_left_out() {
        let definitions = definitions(|specs| {
            for (name, expression) in [("a", "b + 1"), ("b", "a + 1"), ("c", "carbon +")] {
                let spec = MetricSpec {
                    max: 1.0,
                    expression: Some(expression.to_owned()),
                    ..MetricSpec::default()
                };
                specs.insert(name.to_owned(), spec);
            }
        });
        let names: Vec<&str> = definitions.keys().map(String::as_str).collect();
        let expected = [
            "carbon",
            "emissions",
            "energy_cost",
            "erf",
            "latency",
            "load",
            "price",
            "pue",
        ];
        assert_eq!(names, expected);
    }
}
