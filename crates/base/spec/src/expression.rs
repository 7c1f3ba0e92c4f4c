//! Expressions over metrics, such as `carbon * pue * (1 - erf)`.
//!
//! The syntax is that of the Common Expression Language, restricted to what always ends with the
//! same number at every node: arithmetic, comparisons, `c ? a : b`, `math.least(…)` and
//! `math.greatest(…)`. All numbers are doubles, so that `1 - erf` and `1.0 - erf` are the same.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};
use cel::parser::PrattParser;

/// The largest length of an expression in bytes. It also limits how deep an expression nests.
pub const EXPRESSION_BYTES_MAX: usize = 512;

/// A checked expression. Compared by its text.
#[derive(Clone, Debug)]
pub struct Expression {
    text: String,
    root: Number,
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl fmt::Display for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[derive(Clone, Copy, Debug)]
enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

#[derive(Clone, Debug)]
enum Number {
    Literal(f64),
    Metric(String),
    Negated(Box<Number>),
    Pair(Operator, Box<Number>, Box<Number>),
    Least(Vec<Number>),
    Greatest(Vec<Number>),
    If(Box<Truth>, Box<Number>, Box<Number>),
}

#[derive(Clone, Copy, Debug)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Debug)]
enum Truth {
    Literal(bool),
    Not(Box<Truth>),
    And(Box<Truth>, Box<Truth>),
    Or(Box<Truth>, Box<Truth>),
    Compare(Comparison, Box<Number>, Box<Number>),
}

impl Expression {
    /// Parses an expression.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(format!(
                "an expression has at most {EXPRESSION_BYTES_MAX} bytes, not {}",
                text.len()
            ));
        }
        // The crate's other parser overflows the stack on nested brackets.
        let parsed = PrattParser::default().parse(text).map_err(|errors| {
            let first = errors.errors.into_iter().next();
            first.map_or_else(
                || "is not an expression".to_owned(),
                |error| format!("{} at character {}", error.msg, error.pos.1),
            )
        })?;
        Ok(Self {
            text: text.to_owned(),
            root: number(&parsed.expr)?,
        })
    }

    /// The metrics that the expression uses.
    pub fn metrics(&self) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        collect(&self.root, &mut found);
        found
    }

    /// The value of the expression. `None` if a metric is missing that is needed, or if the result
    /// is not a finite number.
    pub fn evaluate(&self, metrics: &BTreeMap<String, f64>) -> Option<f64> {
        let value = self.root.value(metrics)?;
        value.is_finite().then_some(value)
    }
}

impl Number {
    fn value(&self, metrics: &BTreeMap<String, f64>) -> Option<f64> {
        let all = |numbers: &[Self], better: fn(f64, f64) -> f64| {
            let mut values = numbers.iter().map(|number| number.value(metrics));
            let first = values.next()?;
            values.fold(first, |best, value| Some(better(best?, value?)))
        };
        match self {
            Self::Literal(value) => Some(*value),
            Self::Metric(name) => metrics.get(name).copied(),
            Self::Negated(number) => Some(-number.value(metrics)?),
            Self::Pair(operator, left, right) => {
                let (left, right) = (left.value(metrics)?, right.value(metrics)?);
                Some(match operator {
                    Operator::Add => left + right,
                    Operator::Subtract => left - right,
                    Operator::Multiply => left * right,
                    Operator::Divide => left / right,
                })
            }
            Self::Least(numbers) => all(numbers, f64::min),
            Self::Greatest(numbers) => all(numbers, f64::max),
            Self::If(condition, then, otherwise) => {
                if condition.value(metrics)? {
                    then.value(metrics)
                } else {
                    otherwise.value(metrics)
                }
            }
        }
    }
}

impl Truth {
    fn value(&self, metrics: &BTreeMap<String, f64>) -> Option<bool> {
        Some(match self {
            Self::Literal(value) => *value,
            Self::Not(truth) => !truth.value(metrics)?,
            Self::And(left, right) => left.value(metrics)? && right.value(metrics)?,
            Self::Or(left, right) => left.value(metrics)? || right.value(metrics)?,
            Self::Compare(comparison, left, right) => {
                let (left, right) = (left.value(metrics)?, right.value(metrics)?);
                match comparison {
                    Comparison::Equal => left == right,
                    Comparison::NotEqual => left != right,
                    Comparison::Less => left < right,
                    Comparison::LessOrEqual => left <= right,
                    Comparison::Greater => left > right,
                    Comparison::GreaterOrEqual => left >= right,
                }
            }
        })
    }
}

const WHAT_WORKS: &str = "use metrics, numbers, + - * /, comparisons, `c ? a : b`, `math.least(…)` and `math.greatest(…)`";

fn unsupported(what: &str) -> String {
    format!("{what} is not supported: {WHAT_WORKS}")
}

fn number(expression: &Expr) -> Result<Number, String> {
    match expression {
        Expr::Ident(name) => Ok(Number::Metric(name.clone())),
        Expr::Literal(LiteralValue::Double(value)) => Ok(Number::Literal(*value.inner())),
        Expr::Literal(LiteralValue::Int(value)) => Ok(Number::Literal(*value.inner() as f64)),
        Expr::Literal(LiteralValue::UInt(value)) => Ok(Number::Literal(*value.inner() as f64)),
        Expr::Literal(LiteralValue::Boolean(_)) => {
            Err("the result is true or false, but must be a number".to_owned())
        }
        Expr::Literal(_) => Err(unsupported("a text")),
        Expr::Call(call) => number_of_call(call),
        Expr::Select(select) => Err(unsupported(&format!("`.{}`", select.field))),
        _ => Err(unsupported("a list, a map or a macro")),
    }
}

fn number_of_call(call: &CallExpr) -> Result<Number, String> {
    let pair = |operator| {
        let [left, right] = &call.args[..] else {
            return Err(unsupported("this use of an operator"));
        };
        let (left, right) = (number(&left.expr)?, number(&right.expr)?);
        Ok(Number::Pair(operator, Box::new(left), Box::new(right)))
    };
    let of_math =
        matches!(&call.target, Some(target) if target.expr == Expr::Ident("math".to_owned()));
    let numbers = || {
        let numbers = call.args.iter().map(|argument| number(&argument.expr));
        numbers.collect::<Result<Vec<Number>, String>>()
    };
    match (call.func_name.as_str(), &call.args[..]) {
        (operators::ADD, _) => pair(Operator::Add),
        (operators::SUBSTRACT, _) => pair(Operator::Subtract),
        (operators::MULTIPLY, _) => pair(Operator::Multiply),
        (operators::DIVIDE, _) => pair(Operator::Divide),
        (operators::NEGATE, [one]) => Ok(Number::Negated(Box::new(number(&one.expr)?))),
        (operators::CONDITIONAL, [condition, then, otherwise]) => Ok(Number::If(
            Box::new(truth(&condition.expr)?),
            Box::new(number(&then.expr)?),
            Box::new(number(&otherwise.expr)?),
        )),
        ("least", [_, ..]) if of_math => Ok(Number::Least(numbers()?)),
        ("greatest", [_, ..]) if of_math => Ok(Number::Greatest(numbers()?)),
        (name, _) if comparison(name).is_some() || is_logical(name) => {
            Err("the result is true or false, but must be a number: write `c ? 1 : 0`".to_owned())
        }
        (name, _) => Err(unsupported(&format!("`{}`", name.trim_matches('_')))),
    }
}

fn truth(expression: &Expr) -> Result<Truth, String> {
    let call = match expression {
        Expr::Literal(LiteralValue::Boolean(value)) => return Ok(Truth::Literal(*value.inner())),
        Expr::Call(call) => call,
        _ => return Err("a condition is a comparison, such as `carbon > 300`".to_owned()),
    };
    match (call.func_name.as_str(), &call.args[..]) {
        (operators::LOGICAL_NOT, [one]) => Ok(Truth::Not(Box::new(truth(&one.expr)?))),
        (operators::LOGICAL_AND, [left, right]) => Ok(Truth::And(
            Box::new(truth(&left.expr)?),
            Box::new(truth(&right.expr)?),
        )),
        (operators::LOGICAL_OR, [left, right]) => Ok(Truth::Or(
            Box::new(truth(&left.expr)?),
            Box::new(truth(&right.expr)?),
        )),
        (name, [left, right]) => {
            let comparison = comparison(name)
                .ok_or_else(|| "a condition is a comparison, such as `carbon > 300`".to_owned())?;
            let (left, right) = (number(&left.expr)?, number(&right.expr)?);
            Ok(Truth::Compare(comparison, Box::new(left), Box::new(right)))
        }
        _ => Err("a condition is a comparison, such as `carbon > 300`".to_owned()),
    }
}

fn is_logical(name: &str) -> bool {
    [
        operators::LOGICAL_AND,
        operators::LOGICAL_OR,
        operators::LOGICAL_NOT,
    ]
    .contains(&name)
}

fn comparison(name: &str) -> Option<Comparison> {
    Some(match name {
        operators::EQUALS => Comparison::Equal,
        operators::NOT_EQUALS => Comparison::NotEqual,
        operators::LESS => Comparison::Less,
        operators::LESS_EQUALS => Comparison::LessOrEqual,
        operators::GREATER => Comparison::Greater,
        operators::GREATER_EQUALS => Comparison::GreaterOrEqual,
        _ => return None,
    })
}

fn collect<'a>(number: &'a Number, found: &mut BTreeSet<&'a str>) {
    match number {
        Number::Literal(_) => {}
        Number::Metric(name) => {
            found.insert(name);
        }
        Number::Negated(one) => collect(one, found),
        Number::Pair(_, left, right) => {
            collect(left, found);
            collect(right, found);
        }
        Number::Least(all) | Number::Greatest(all) => {
            all.iter().for_each(|one| collect(one, found));
        }
        Number::If(condition, then, otherwise) => {
            collect_truth(condition, found);
            collect(then, found);
            collect(otherwise, found);
        }
    }
}

fn collect_truth<'a>(truth: &'a Truth, found: &mut BTreeSet<&'a str>) {
    match truth {
        Truth::Literal(_) => {}
        Truth::Not(one) => collect_truth(one, found),
        Truth::And(left, right) | Truth::Or(left, right) => {
            collect_truth(left, found);
            collect_truth(right, found);
        }
        Truth::Compare(_, left, right) => {
            collect(left, found);
            collect(right, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn value(text: &str) -> Option<f64> {
        let metrics = [("carbon", 300.0), ("pue", 1.5), ("erf", 0.2), ("zero", 0.0)];
        let metrics = metrics.map(|(name, value)| (name.to_owned(), value)).into();
        Expression::parse(text).unwrap().evaluate(&metrics)
    }

    #[test]
    fn an_expression_is_computed_with_doubles() {
        for (text, expected) in [
            ("carbon * pue * (1 - erf)", Some(360.0)),
            ("-carbon / 2 + 5", Some(-145.0)),
            ("3 / 2", Some(1.5)),
            ("pue > 1.2 && !(erf == 1) ? 1 : 0", Some(1.0)),
            ("pue < 1.2 || erf >= 0.5 ? 1 : 0", Some(0.0)),
            ("math.least(carbon, 250, 275)", Some(250.0)),
            ("math.greatest(pue, 1.7)", Some(1.7)),
            ("carbon + heat", None),
            // Only the part that is needed has to be known.
            ("erf > 0 ? carbon : heat", Some(300.0)),
            ("carbon / zero", None),
        ] {
            assert_eq!(value(text), expected, "{text}");
        }
        let expression = Expression::parse("erf > 0 ? carbon : math.least(heat, pue)").unwrap();
        let expected = ["carbon", "erf", "heat", "pue"];
        assert_eq!(expression.metrics(), expected.into());
    }

    #[test]
    fn conditions_hold_as_in_cel() {
        let holds = |condition: &str| value(&format!("{condition} ? 1 : 0")) == Some(1.0);
        // Whether each holds for a number below, at and above the other.
        for (comparison, expected) in [
            ("==", [false, true, false]),
            ("!=", [true, false, true]),
            ("<", [true, false, false]),
            ("<=", [true, true, false]),
            (">", [false, false, true]),
            (">=", [false, true, true]),
        ] {
            let found = [1, 2, 3].map(|number| holds(&format!("{number} {comparison} 2u")));
            assert_eq!(found, expected, "{comparison}");
        }
        assert!(holds("true && true") && !holds("true && false") && !holds("false && true"));
        assert!(holds("true || false") && holds("false || true") && !holds("false || false"));
    }

    #[test]
    fn expressions_with_the_same_text_are_equal() {
        let parse = |text| Expression::parse(text).unwrap();
        assert!(parse("pue") == parse("pue") && parse("pue") != parse("erf"));
        assert_eq!(parse("pue  * 2").to_string(), "pue  * 2");
    }

    #[test]
    fn what_is_no_number_is_refused_with_advice() {
        for (text, part) in [
            ("carbon *", "at character"),
            ("carbon > 3", "write `c ? 1 : 0`"),
            ("carbon ? 1 : 2", "a condition is a comparison"),
            ("[1, 2].map(x, x * 2)", "a list, a map or a macro"),
            ("'high'", "a text is not supported"),
            ("carbon % 2", "`%` is not supported"),
            ("site.carbon", "`.carbon` is not supported"),
            ("least(1, 2)", "`least` is not supported"),
            ("greatest(1, 2)", "`greatest` is not supported"),
            ("pue > 1 && erf > 0", "write `c ? 1 : 0`"),
            ("true", "must be a number"),
            ("", "at character"),
        ] {
            let error = Expression::parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
        let longest = "a".repeat(EXPRESSION_BYTES_MAX);
        assert!(Expression::parse(&longest).is_ok());
        for more in ["a", "aa"] {
            assert!(Expression::parse(&format!("{longest}{more}")).is_err());
        }
    }

    proptest! {
        #[test]
        fn no_text_breaks_the_parser(text in "[a-c0-9.+*/<>=!&|?:(),\\[\\] -]{0,512}") {
            let _ = Expression::parse(&text);
        }
    }
}
