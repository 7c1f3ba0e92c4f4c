//! Finds values that must be in another unit than their metric's.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::MetricDefinition;
use krake_model::legacy::TOO_OLD;
use krake_model::metric::MetricSpec;

use crate::ask::Measured;

/// Units that are mistaken for others: the end of the right one, that of the other, and the factor
/// that converts the other one.
const MISTAKEN: [(&str, &str, f64); 5] = [
    ("/kWh", "/MWh", 0.001),
    ("EUR/kWh", "ct/kWh", 0.01),
    ("ratio", "%", 0.01),
    ("ms", "µs", 0.001),
    ("kW", "W", 0.001),
];
/// Factors between most other units.
const FACTORS: [f64; 4] = [0.001, 0.01, 1000.0, 100.0];

/// Checks that a value can be in the unit of its metric. A metric that is not defined yet has none.
///
/// # Errors
/// When the value is far out of the metric's range, with the likely unit.
pub fn check(
    name: &str,
    value: f64,
    definitions: &BTreeMap<String, MetricDefinition>,
) -> Result<(), String> {
    // One of a backend is `BACKEND/METRIC`.
    let metric = name.rsplit_once('/').map_or(name, |(_, metric)| metric);
    let Some(MetricDefinition { unit, min, max, .. }) = definitions.get(metric) else {
        return Ok(());
    };
    // Prices sometimes fall below 0 or rise beyond the range. Only values so far outside that they
    // must be in another unit are refused.
    let beyond = max - min;
    if (min - beyond..=max + beyond).contains(&value) {
        return Ok(());
    }
    let fits = |factor: &f64| (*min..=*max).contains(&(value * factor));
    let mistaken = MISTAKEN.iter();
    let likely = mistaken.filter(|(right, _, factor)| unit.ends_with(right) && fits(factor));
    let likely = likely.map(|(right, other, factor)| {
        let other = unit.replace(right, other);
        format!("{other} (factor {factor})")
    });
    let likely: Vec<String> = likely.collect();
    let question = match FACTORS.iter().find(|factor| fits(factor)) {
        _ if !likely.is_empty() => format!("is it in {}?", likely.join(" or ")),
        Some(factor) => format!("is this another unit (factor {factor})?"),
        None => "is this another unit?".to_owned(),
    };
    Err(format!(
        "`{name}` is {value}: the federation defines it from {min} to {max} {unit}; {question}"
    ))
}

/// The value that counts of one from a source. A source that has been in the metric's range has the
/// right unit, so its spikes are real. One at the good end counts only as the end of the range.
///
/// # Errors
/// As [`check`], for a metric that is not among the `believed`.
pub fn believe(
    name: &str,
    value: f64,
    definitions: &BTreeMap<String, MetricDefinition>,
    believed: &mut BTreeSet<String>,
) -> Result<f64, String> {
    let metric = name.rsplit_once('/').map_or(name, |(_, metric)| metric);
    let Some(definition) = definitions.get(metric) else {
        return Ok(value);
    };
    let within = value.clamp(definition.min, definition.max);
    // Zero is the same in every unit.
    if within == value && value != 0.0 {
        believed.insert(name.to_owned());
    }
    match check(name, value, definitions) {
        Err(_) if believed.contains(name) && definition.normalize(value) > 0.5 => Ok(within),
        Err(problem) if !believed.contains(name) => Err(problem),
        _ => Ok(value),
    }
}

/// Checks that a value is one of those that its metric can have.
///
/// # Errors
/// When it is another one. Such a value would count as missing.
pub fn check_allowed(
    name: &str,
    value: f64,
    specs: &BTreeMap<String, MetricSpec>,
) -> Result<(), String> {
    let metric = name.rsplit_once('/').map_or(name, |(_, metric)| metric);
    let allowed = specs.get(metric).map(|spec| &spec.allowed_values[..]);
    match allowed {
        Some(allowed @ [_, ..]) if !allowed.contains(&value) => {
            let allowed: Vec<String> = allowed.iter().map(ToString::to_string).collect();
            let allowed = allowed.join(", ");
            Err(format!(
                "`{name}` is {value}: the federation allows only {allowed}"
            ))
        }
        _ => Ok(()),
    }
}

/// Applies [`believe`] and [`check_allowed`] to the value of a source and to its future. The future
/// ends before the first step that is refused. A value beyond its metric's `maxAge` gets a warning.
///
/// # Errors
/// When the value itself is refused.
pub fn accept(
    name: &str,
    mut measured: Measured,
    definitions: &BTreeMap<String, MetricDefinition>,
    specs: &BTreeMap<String, MetricSpec>,
    believed: &mut BTreeSet<String>,
) -> Result<Measured, String> {
    let counted = |value, believed: &mut BTreeSet<String>| {
        let value = believe(name, value, definitions, believed)?;
        check_allowed(name, value, specs).map(|()| value)
    };
    measured.value = counted(measured.value, believed)?;
    // One of many steps may be in range by chance, so no step proves the unit.
    let proven: BTreeSet<String> = believed.get(name).cloned().into_iter().collect();
    let steps = measured.future.into_iter();
    measured.future = steps
        .map_while(|(from, value)| Some((from, counted(value, &mut proven.clone()).ok()?)))
        .collect();
    let metric = name.rsplit_once('/').map_or(name, |(_, metric)| metric);
    let age = u128::from(crate::now().millis_since(measured.at));
    if let Some(max_age) = specs.get(metric).and_then(|spec| spec.max_age.as_deref())
        && humantime::parse_duration(max_age).is_ok_and(|limit| age > limit.as_millis())
        && !measured.is_too_old
    {
        measured.is_too_old = true;
        measured.warning = Some(format!("{TOO_OLD}: the metric's maxAge is {max_age}"));
    }
    Ok(measured)
}

#[cfg(test)]
mod tests {
    use krake_model::metric::default_definitions;

    use super::*;

    #[test]
    fn a_source_that_has_been_in_range_is_believed() {
        let (definitions, mut believed) = (default_definitions(), BTreeSet::new());
        let mut price = |value| believe("price", value, &definitions, &mut believed).ok();
        let counted = [74.0, 0.074, 1.85, -3.0].map(&mut price);
        assert_eq!(counted, [None, Some(0.074), Some(1.85), Some(0.0)]);
    }

    #[test]
    fn a_future_is_checked_like_its_value() {
        let (definitions, specs) = (default_definitions(), BTreeMap::new());
        let at = krake_model::Timestamp::default();
        let future = |value| {
            let future = [0.2, 74.0, -3.0].map(|value| (at, value)).to_vec();
            let measured = Measured {
                value,
                at,
                warning: None,
                is_too_old: false,
                future,
            };
            let accepted = accept(
                "price",
                measured,
                &definitions,
                &specs,
                &mut BTreeSet::new(),
            );
            Vec::from_iter(accepted.unwrap().future.into_iter().map(|(_, value)| value))
        };
        assert_eq!(future(0.1), [0.2, 74.0, 0.0]);
        // A value of zero does not prove the unit.
        assert_eq!(future(0.0), [0.2]);
    }

    #[test]
    fn a_value_that_placement_drops_for_its_age_has_a_warning() {
        let definitions = default_definitions();
        let spec = MetricSpec {
            max_age: Some("6h".to_owned()),
            ..MetricSpec::default()
        };
        let specs = BTreeMap::from([("carbon".to_owned(), spec)]);
        let warning = |hours: i64| {
            let measured = Measured {
                value: 300.0,
                at: crate::now().plus_millis(-hours * 3_600_000),
                warning: None,
                is_too_old: false,
                future: Vec::new(),
            };
            let believed = &mut BTreeSet::new();
            let accepted = accept("east/carbon", measured, &definitions, &specs, believed).unwrap();
            accepted.warning.filter(|_| accepted.is_too_old)
        };
        assert_eq!(warning(5), None);
        assert!(warning(8).unwrap().ends_with("maxAge is 6h"));
    }

    #[test]
    fn a_value_that_is_not_allowed_is_refused_with_the_others() {
        let spec = MetricSpec {
            allowed_values: vec![0.0, 1.0, 4.5],
            ..MetricSpec::default()
        };
        let specs = BTreeMap::from([("demand".to_owned(), spec)]);
        assert_eq!(check_allowed("east/demand", 4.5, &specs), Ok(()));
        assert_eq!(check_allowed("carbon", 2.0, &specs), Ok(()));
        let error = check_allowed("east/demand", 2.0, &specs).unwrap_err();
        assert!(error.ends_with("allows only 0, 1, 4.5"), "{error}");
    }

    #[test]
    fn a_value_far_outside_names_the_likely_unit() {
        let definitions = default_definitions();
        for (name, value, says) in [
            ("price", 110.0, "; is it in EUR/MWh (factor 0.001)?"),
            (
                "price",
                31.0,
                "EUR/MWh (factor 0.001) or ct/kWh (factor 0.01)?",
            ),
            ("carbon", 412_000.0, "is it in g/MWh (factor 0.001)?"),
            ("erf", 35.0, "is it in % (factor 0.01)?"),
            (
                "east/pue",
                150.0,
                "`east/pue` is 150: the federation defines it from 1 to 2.5 ratio; is it in %",
            ),
            ("latency", 12_000.0, "is it in µs"),
            ("load", -7.0, "; is this another unit?"),
        ] {
            let error = check(name, value, &definitions).unwrap_err();
            assert!(error.contains(says), "{error}");
        }
        for (name, value) in [("price", -0.02), ("carbon", 1500.0), ("heat", 1e9)] {
            assert_eq!(check(name, value, &definitions), Ok(()));
        }
    }
}
