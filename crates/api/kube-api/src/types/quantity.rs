//! The canonical form of quantities: `0.5` is stored as `500m`, and `1024Mi` as `1Gi`.

/// The suffixes for 10^-9 to 10^18.
const DECIMAL: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
/// The suffixes for 1024^0 to 1024^6.
const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
const NANOS: u128 = 1_000_000_000;

/// How a quantity is written. The canonical form keeps it where it can.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Notation {
    Decimal,
    Binary,
    Exponent,
}

/// The canonical form. `None` if the text is no quantity, or one beyond 10^29.
pub(super) fn canonical(text: &str) -> Option<String> {
    let text = text.trim();
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (nanos, notation) = parse(unsigned)?;
    if nanos == 0 {
        return Some("0".to_owned());
    }
    let sign = if text.starts_with('-') { "-" } else { "" };
    // Moves as many factors as possible into the suffix.
    let reduce = |mut number: u128, factor: u128, suffixes: usize| {
        let mut steps = 0;
        while number.is_multiple_of(factor) && steps + 1 < suffixes {
            (number, steps) = (number / factor, steps + 1);
        }
        (number, steps)
    };
    if notation == Notation::Binary && nanos.is_multiple_of(NANOS) && nanos / NANOS >= 1024 {
        let (number, steps) = reduce(nanos / NANOS, 1024, BINARY.len());
        return Some(format!("{sign}{number}{}", BINARY[steps]));
    }
    let (number, steps) = reduce(nanos, 1000, DECIMAL.len());
    let exponent = 3 * i32::try_from(steps).ok()? - 9;
    Some(if notation == Notation::Exponent && exponent != 0 {
        format!("{sign}{number}e{exponent}")
    } else {
        format!("{sign}{number}{}", DECIMAL[steps])
    })
}

/// The amount of a quantity in thousandths. Kubernetes rounds requests and limits up to these.
pub fn millis(text: &str) -> Option<i128> {
    let (nanos, _) = parse(text.strip_prefix(['-', '+']).unwrap_or(text))?;
    let millis = i128::try_from(nanos.div_ceil(NANOS / 1000)).ok()?;
    Some(if text.starts_with('-') {
        -millis
    } else {
        millis
    })
}

/// The amount in billionths, rounded up.
fn parse(text: &str) -> Option<(u128, Notation)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, suffix) = text.split_at(end.unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let place = |suffixes: &[&str]| suffixes.iter().position(|known| *known == suffix);
    let (digits, exponent, notation) = if let Some(steps) = place(&DECIMAL) {
        (digits, 3 * i64::try_from(steps).ok()?, Notation::Decimal)
    } else if let Some(steps) = place(&BINARY) {
        (digits.checked_mul(1 << (10 * steps))?, 9, Notation::Binary)
    } else {
        let exponent: i32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
        (digits, i64::from(exponent) + 9, Notation::Exponent)
    };
    let exponent = exponent - i64::try_from(fraction.len()).ok()?;
    let factor = 10_u128.checked_pow(u32::try_from(exponent.abs()).ok()?)?;
    let nanos = if exponent < 0 {
        digits.div_ceil(factor)
    } else {
        digits.checked_mul(factor)?
    };
    Some((nanos, notation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_get_their_canonical_form() {
        for (given, wanted) in [
            ("0.5", "500m"),
            ("1000m", "1"),
            ("2000", "2k"),
            ("1024", "1024"),
            ("1024Mi", "1Gi"),
            ("1.5Gi", "1536Mi"),
            ("0.5Ki", "512"),
            ("0.1Gi", "107374182400m"),
            ("12e4", "120e3"),
            ("1E", "1E"),
            ("-.5", "-500m"),
            ("0Gi", "0"),
            ("0.1n", "1n"),
        ] {
            assert_eq!(canonical(given).as_deref(), Some(wanted), "{given}");
        }
        for bad in ["", "Gi", "1GB", "1.2.3", "1 Gi", "1e", "--1", "1e999999999"] {
            assert_eq!(canonical(bad), None, "{bad}");
        }
    }
}
