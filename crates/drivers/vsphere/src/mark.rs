//! A mark as values of a custom attribute, none of them longer than 255 characters. Pure.
//!
//! The unit's folder has the head: `SET COUNT DIGEST BEGINNING`. The rest is in the same attribute
//! of `COUNT` empty folders in it, such as `mark-a1`. A new mark goes to the other of two sets, and
//! its head is written last, so a write that breaks off leaves the old mark.

use std::collections::BTreeMap;

use crate::xml::Reference;

/// The beginning of the names of the folders that hold the rest of a mark.
pub(crate) const PIECE: &str = "mark-";
/// The characters of a mark in one value. The head's other fields take 25 at most.
const CHUNK: usize = 230;

/// The values that a unit has at the vCenter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stored {
    pub(crate) head: String,
    /// The folders of both sets with their values, by name.
    pub(crate) pieces: BTreeMap<String, (Reference, String)>,
}

fn digest(mark: &str) -> String {
    blake3::hash(mark.as_bytes()).to_hex()[..16].to_owned()
}

impl Stored {
    /// The mark. `None` if there is none, or if a piece is missing or changed.
    pub(crate) fn join(&self) -> Option<String> {
        // Version 0.5.0 has stored the whole mark in the head.
        if self.head.starts_with('{') {
            return Some(self.head.clone());
        }
        let mut fields = self.head.splitn(4, ' ');
        let (set, count) = (fields.next()?, fields.next()?.parse::<usize>().ok()?);
        let (expected, mut mark) = (fields.next()?, fields.next()?.to_owned());
        for number in 1..=count {
            mark += &self.pieces.get(&format!("{PIECE}{set}{number}"))?.1;
        }
        (digest(&mark) == expected).then_some(mark)
    }

    /// The head of the next mark, and the values of its pieces by name.
    pub(crate) fn split(&self, mark: &str) -> (String, Vec<(String, String)>) {
        let set = if self.head.starts_with('a') { 'b' } else { 'a' };
        let characters = Vec::from_iter(mark.chars());
        let mut chunks = characters.chunks(CHUNK).map(String::from_iter);
        let first = chunks.next().unwrap_or_default();
        let head = format!("{set} {} {} {first}", chunks.len(), digest(mark));
        let names = (1..).map(|number| format!("{PIECE}{set}{number}"));
        (head, names.zip(chunks).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_of_any_length_changes_only_with_its_head() {
        let (mut stored, mut before) = (Stored::default(), None);
        for length in [300, 100_000, CHUNK - 1, CHUNK, 300] {
            let mark = format!("{{{}", "ü".repeat(length));
            let (head, pieces) = stored.split(&mark);
            assert!(head.chars().count() <= 255);
            for (name, value) in pieces {
                assert!(value.chars().count() <= 255);
                let folder = Reference::new("Folder", &name);
                stored.pieces.insert(name, (folder, value));
            }
            assert_eq!(stored.join(), before);
            (stored.head, before) = (head, Some(mark));
            assert_eq!(stored.join(), before);
        }
        stored.pieces.get_mut("mark-a1").unwrap().1.pop();
        assert_eq!(stored.join(), None);
    }
}
