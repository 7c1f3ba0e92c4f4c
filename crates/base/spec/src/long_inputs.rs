//! Long and deep values for the texts in a spec.
//!
//! A test's thread has a stack of 2 MiB, like a node's threads. Unbounded recursion overflows it.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::check::check_weights;
use crate::constraint::{self, CONSTRAINT_BYTES_MAX};
use crate::definitions::Definitions;
use crate::expression::{EXPRESSION_BYTES_MAX, Expression};

/// Texts that nest or chain when they are repeated before and after an operand.
const NESTINGS: [(&str, &str); 10] = [
    ("(", ")"),
    ("(", ""),
    ("[", "]"),
    ("-(", ")"),
    ("!", ""),
    ("1+", ""),
    ("a.", ""),
    ("f(", ")"),
    ("1<2?1:", ""),
    ("a in (", ")"),
];

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 8, rng_seed: RngSeed::Fixed(1), max_shrink_iters: 0, ..ProptestConfig::default()
    })]

    #[test]
    fn nested_texts_are_read_or_refused(short in 8..512_usize, long in 2000..500_000_usize) {
        let metrics = Definitions::default();
        for (open, close) in NESTINGS {
            for bytes in [short, EXPRESSION_BYTES_MAX, CONSTRAINT_BYTES_MAX, long] {
                let count = (bytes - 1) / (open.len() + close.len());
                let text = format!("{}1{}", open.repeat(count), close.repeat(count));
                let value = Expression::parse(&text).map(|one| one.evaluate(&[].into()));
                prop_assert!(value.is_err() || bytes <= EXPRESSION_BYTES_MAX);
                prop_assert!(constraint::parse(&text, &metrics).is_err() || bytes < long);
            }
        }
    }

    #[test]
    fn a_long_weight_or_many_weights_are_one_error(count in 1000..20_000_usize) {
        let many = (0..count).map(|at| (at.to_string(), 1.0)).collect();
        for weights in [many, [("a".repeat(100 * count), 1.0)].into()] {
            prop_assert_eq!(check_weights("weights", &weights, &Definitions::default()).len(), 1);
        }
    }
}
