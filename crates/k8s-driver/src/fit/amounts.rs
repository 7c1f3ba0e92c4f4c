//! Amounts of any resource, and how they are shown.

use krake_workload::requests::Requests;
pub(super) use krake_workload::requests::{Amounts, CPU, MEMORY, PODS, amounts as offered};
use serde_json::Value;

/// What a pod with this `spec` requests. `status` is that of a running pod, or null.
///
/// # Errors
/// When a request is not a quantity.
pub(super) fn requests(spec: &Value, status: &Value) -> Result<Amounts, String> {
    let requests = Requests::of(spec, status);
    if let Some(wrong) = requests.unreadable.into_iter().next() {
        return Err(wrong.message);
    }
    Ok(requests.amounts)
}

/// An amount for people, such as `6.5 CPU`.
pub fn shown(name: &str, amount: u64) -> String {
    match name {
        CPU => format!("{} CPU", amount as f64 / 1000.0),
        PODS => format!("{amount} pods"),
        _ if name == MEMORY || name.ends_with("storage") || name.starts_with("hugepages-") => {
            let what = match name {
                MEMORY => "memory",
                other => other,
            };
            let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
            let unit = units.into_iter().find(|(_, bits)| amount >> bits > 0);
            match unit {
                Some((unit, bits)) => {
                    let tenths = (amount >> (bits - 4)) * 10 / 16;
                    format!("{} {unit} of {what}", tenths as f64 / 10.0)
                }
                None => format!("{amount} bytes of {what}"),
            }
        }
        _ => format!("{amount} {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_shown_with_their_unit() {
        for (name, amount, text) in [
            (CPU, 6500, "6.5 CPU"),
            (MEMORY, 3 << 29, "1.5 GiB of memory"),
            (MEMORY, 100, "100 bytes of memory"),
            ("nvidia.com/gpu", 2, "2 nvidia.com/gpu"),
        ] {
            assert_eq!(shown(name, amount), text);
        }
    }
}
