//! Selects the cases of a test that shares one backend between them.

use anyhow::{Result, ensure};

/// The cases whose names contain `KRAKE_CASE`, or all of them without that variable.
///
/// # Errors
/// When no name contains it.
pub fn selected<'a, T: Copy>(all: &[(&'a str, T)]) -> Result<Vec<(&'a str, T)>> {
    let wanted = std::env::var_os("KRAKE_CASE").unwrap_or_default();
    matching(all, &wanted.to_string_lossy())
}

fn matching<'a, T: Copy>(all: &[(&'a str, T)], wanted: &str) -> Result<Vec<(&'a str, T)>> {
    let mut cases = all.to_vec();
    cases.retain(|(name, _)| name.contains(wanted));
    ensure!(
        !cases.is_empty(),
        "KRAKE_CASE={wanted} matches no case. Use a part of one of these names: {}",
        Vec::from_iter(all.iter().map(|(name, _)| *name)).join(", ")
    );
    Ok(cases)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_case_fails_and_names_all_cases() {
        let all = [("resize", 1), ("volumes", 2)];
        assert_eq!(matching(&all, "").unwrap(), all);
        assert_eq!(matching(&all, "vol").unwrap(), [("volumes", 2)]);
        let error = matching(&all, "volums").unwrap_err().to_string();
        assert!(error.ends_with("names: resize, volumes"), "{error}");
    }
}
