//! Rows that know when they last changed, so that a stream needs to keep only one number.

use std::collections::BTreeMap;

/// The most removed rows that a table remembers. A stream that needs older ones begins again.
const REMOVED_MAX: usize = 10_000;

struct Row<V> {
    value: V,
    changed: u64,
    is_removed: bool,
}

pub(super) struct Table<K, V> {
    rows: BTreeMap<K, Row<V>>,
    /// The version of the newest change.
    pub(super) changed: u64,
    /// The oldest version after which all changes are known.
    pub(super) known_after: u64,
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self {
            rows: BTreeMap::new(),
            changed: 0,
            known_after: 0,
        }
    }
}

impl<K: Ord, V: PartialEq> Table<K, V> {
    /// The value of a row, also of a removed one.
    pub(super) fn last(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(|row| &row.value)
    }

    pub(super) fn put(&mut self, key: K, value: V, version: u64) {
        if self
            .rows
            .get(&key)
            .is_none_or(|row| row.is_removed || row.value != value)
        {
            self.rows.insert(
                key,
                Row {
                    value,
                    changed: version,
                    is_removed: false,
                },
            );
            self.changed = version;
        }
    }

    pub(super) fn retain(&mut self, version: u64, stays: impl Fn(&K, &V) -> bool) {
        let mut removed = 0;
        for (key, row) in &mut self.rows {
            if !row.is_removed && !stays(key, &row.value) {
                (row.is_removed, row.changed, self.changed) = (true, version, version);
            }
            removed += usize::from(row.is_removed);
        }
        if removed > REMOVED_MAX {
            self.rows.retain(|_, row| !row.is_removed);
            self.known_after = version;
        }
    }

    /// The rows that have changed after a version, and whether each one still exists. Without a
    /// version, all rows that exist.
    pub(super) fn after(&self, seen: Option<u64>) -> impl Iterator<Item = (&K, &V, bool)> {
        let is_new = move |row: &Row<V>| seen.map_or(!row.is_removed, |seen| row.changed > seen);
        let rows = self.rows.iter().filter(move |(_, row)| is_new(row));
        rows.map(|(key, row)| (key, &row.value, !row.is_removed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_change_once_and_removed_rows_are_bounded() {
        let mut table = Table::default();
        let after = |table: &Table<usize, char>, seen| -> Vec<_> {
            table
                .after(seen)
                .map(|(key, _, exists)| (*key, exists))
                .collect()
        };
        (0..3).for_each(|key| table.put(key, 'a', 1));
        table.put(0, 'a', 2);
        table.put(1, 'b', 2);
        table.retain(2, |key, _| *key != 2);
        assert_eq!(after(&table, None), [(0, true), (1, true)]);
        assert_eq!(after(&table, Some(1)), [(1, true), (2, false)]);
        assert_eq!(after(&table, Some(2)), []);
        table.put(2, 'a', 3);
        assert_eq!(after(&table, Some(2)), [(2, true)]);
        (0..=REMOVED_MAX).for_each(|key| table.put(key, 'c', 4));
        table.retain(5, |_, _| false);
        assert_eq!((table.rows.len(), table.known_after), (0, 5));
    }
}
