//! Sets of the indexes of an Indexed Job, in the form of `status.completedIndexes`.

use std::fmt;
use std::ops::{BitAnd, BitOr, Range, Sub};

use rangemap::RangeSet;
use serde_json::Value;

/// A set of indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(RangeSet<u64>);

impl Indexes {
    /// Reads a text such as `0-39,42`. Like Kubernetes' controller, it skips unreadable items.
    pub fn read(text: &str) -> Self {
        let range = |item: &str| {
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            let [first, last] = [first, last].map(|end| end.parse::<u32>().ok().map(u64::from));
            Some(first?..last? + 1)
        };
        text.split(',').filter_map(range).collect()
    }

    /// Reads a field, which may be absent.
    pub fn of(field: &Value) -> Self {
        Self::read(field.as_str().unwrap_or_default())
    }

    /// All indexes of a Job. One that is not Indexed has none.
    pub fn all(job: &Value) -> Self {
        let spec = &job["spec"];
        let count = spec["completions"].as_u64();
        let count = count.filter(|_| spec["completionMode"] == "Indexed");
        Self::from_iter(count.map(|count| 0..count))
    }

    /// Their number.
    pub fn len(&self) -> u64 {
        self.0.iter().map(|range| range.end - range.start).sum()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set has this index.
    pub fn contains(&self, index: u64) -> bool {
        self.0.contains(&index)
    }

    /// All of them, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.iter().cloned().flatten()
    }

    /// The lowest ones, up to this number.
    #[must_use]
    pub fn first(&self, mut count: u64) -> Self {
        let ranges = self.0.iter().map(|range| {
            let taken = count.min(range.end - range.start);
            count -= taken;
            range.start..range.start + taken
        });
        ranges.take_while(|range| !range.is_empty()).collect()
    }
}

impl FromIterator<Range<u64>> for Indexes {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Self {
        Self(ranges.into_iter().filter(|one| !one.is_empty()).collect())
    }
}

impl BitOr for &Indexes {
    type Output = Indexes;

    fn bitor(self, other: Self) -> Indexes {
        self.0.union(&other.0).collect()
    }
}

impl BitAnd for &Indexes {
    type Output = Indexes;

    fn bitand(self, other: Self) -> Indexes {
        self.0.intersection(&other.0).collect()
    }
}

impl Sub for &Indexes {
    type Output = Indexes;

    fn sub(self, other: Self) -> Indexes {
        self.0.iter().flat_map(|one| other.0.gaps(one)).collect()
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, Range { start, end }) in self.0.iter().enumerate() {
            f.write_str(if at > 0 { "," } else { "" })?;
            match end - start {
                1 => write!(f, "{start}")?,
                2 => write!(f, "{start},{}", end - 1)?,
                _ => write!(f, "{start}-{}", end - 1)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_written_as_kubernetes_writes_them() {
        let (some, other) = (Indexes::read("7,0-3,x,9-8,4,6"), Indexes::read("2-6"));
        assert_eq!((some.to_string(), some.len()), ("0-4,6,7".to_owned(), 7));
        let results = [
            &some | &other,
            &some & &other,
            &some - &other,
            some.first(6),
        ];
        assert_eq!(
            results.map(|one| one.to_string()),
            ["0-7", "2-4,6", "0,1,7", "0-4,6"]
        );
        assert!(Indexes::read("").is_empty() && Indexes::read("0-99999999999").is_empty());
    }
}
