//! Long and deep values for the parts of a request.
//!
//! A test's thread has a stack of 2 MiB, like a node's threads. Unbounded recursion overflows it.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use crate::json::check_paths;
use crate::selector::{FieldSelector, LabelSelector};
use crate::service::body::parse;
use crate::strategic::{self, MERGE_KEY, STRATEGY};
use crate::{schema, table};

fn nested(levels: usize) -> Value {
    (0..levels).fold(json!(1), |inner, _| Value::from_iter([("a", inner)]))
}

fn wide(count: usize) -> Value {
    (0..count).map(|at| (at.to_string(), 1)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4, rng_seed: RngSeed::Fixed(1), max_shrink_iters: 0, ..ProptestConfig::default()
    })]

    #[test]
    fn selectors_have_any_depth_and_limited_terms(count in 20_000..32_000_usize) {
        let selector = FieldSelector::parse(&format!("{}a=", "a.".repeat(count))).unwrap();
        prop_assert!(selector.matches(&nested(100)));
        prop_assert!(FieldSelector::parse(&"a=,".repeat(count)).is_err());
        let terms = vec!["a"; count].join(",");
        let values = format!("a in ({terms})");
        prop_assert!(LabelSelector::parse(&values).is_ok());
        prop_assert!(LabelSelector::parse(&terms).is_err());
        prop_assert!(LabelSelector::parse(&"(".repeat(count)).is_err());
    }

    #[test]
    fn a_complex_column_is_empty(short in 20..50_usize, long in 5000..50_000_usize) {
        for count in [short, long] {
            for part in ["[?@", "[?(@", "[?count(@", "[*,*]", "..*"] {
                prop_assert!(table::lookup(&nested(100), &part.repeat(count)).is_empty());
            }
        }
        prop_assert_eq!(table::lookup(&nested(short), &".a".repeat(short)), [json!(1)]);
    }

    #[test]
    fn a_long_name_above_many_values_is_refused(count in 5000..10_000_usize) {
        for (name, is_accepted) in [("a".repeat(253), true), ("a".repeat(10 * count), false)] {
            for value in [json!([{"name": name, "a": wide(count)}]), json!({name: wide(count)})] {
                prop_assert_eq!(check_paths(&value).is_ok(), is_accepted);
            }
        }
    }

    #[test]
    fn a_strategic_patch_cannot_repeat_an_item_without_bound(count in 17..1000_usize) {
        let list = |items: Value| json!({STRATEGY: "merge", MERGE_KEY: "name", "items": items});
        let schema = json!({"properties": {"a": list(json!({"properties": {"b": list(json!({}))}}))}});
        let merges = |repeats: usize, first: usize| {
            let mut items = vec![json!({"name": "a", "b": []}); repeats];
            items[0]["b"] = (0..first).map(|at| json!({"name": at})).collect();
            strategic::merge(Some(&schema), &mut json!({}), &json!({"a": items})).is_ok()
        };
        prop_assert!(merges(3, count) && !merges(count, 1) && !merges(2, 1000 + count));
    }

    #[test]
    fn defaults_do_not_multiply_without_bound(levels in 20..30_usize) {
        let schema = (0..levels).fold(json!({}), |inner, _| {
            json!({"properties": {"a".repeat(200): {"default": [{}, {}], "items": inner}}})
        });
        let filled = schema::fill_defaults(&schema, &mut json!({}));
        prop_assert_eq!(filled.unwrap_err().code, 413);
    }

    #[test]
    fn only_the_reported_errors_get_advice(count in 1000..10_000_usize) {
        let mut object = wide(count);
        object["!".repeat(300 * count)] = 1.into();
        let unknown = schema::prune_unknown(&json!({"properties": {"1a": {}}}), &mut object);
        prop_assert_eq!(unknown.len(), count + 1);
        let wrong = schema::check(&json!({"items": {"enum": ["1a"]}}), &vec![0; count].into());
        for causes in [unknown, wrong] {
            let advised = causes.iter().filter(|cause| cause.message.contains("1a"));
            prop_assert!((1..=schema::CAUSES_MAX).contains(&advised.count()));
        }
    }

    #[test]
    fn yaml_is_limited_with_its_aliases_expanded(count in 200..400_usize) {
        let chain = (0..count).map(|at| format!("a{0}: &a{0} [*a{at}]\n", at + 1));
        let (long, ten) = ("x".repeat(200 * count), |name: &str| [name; 10].join(", "));
        let [a, b, c, d] = ["*a", "*b", "*c", "*d"].map(ten);
        for text in [
            "- ".repeat(100 * count),
            format!("a0: &a0 1\n{}", String::from_iter(chain)),
            format!("a: &a {long}\nb: &b [{a}]\nc: &c [{b}]\nd: &d [{c}]\ne: [{d}]"),
        ] {
            prop_assert!(parse(text.as_bytes()).is_err(), "{:.20}", text);
        }
    }
}
