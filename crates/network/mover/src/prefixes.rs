//! Compares large files with a standby by short prefixes of their blocks' hashes.
//!
//! Each snapshot gets a new sender, which has no index of the standby. The whole index is 0.2 % of
//! the data, which can be as much as the changes. A digest proves each comparison, so prefixes that
//! are equal by chance cost only a second one.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::index::{self, Builder, Entry, Hash, Index, ZEROS, hashes_length};

/// Files up to this size are not worth a round trip.
pub(crate) const LARGE: u64 = 4 << 20;
/// The bytes of a file that one question is about.
const SEGMENT: u64 = 64 << 20;
/// The lengths of the prefixes in the first and the second question.
const WIDTHS: [u8; 2] = [2, size_of::<Hash>() as u8];
/// Stands for a block of the standby that has other data than the sender's.
const OTHER: Hash = [0xff; 16];

/// The prefixes of the sender's hashes, for those at a position in the receiver's index.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Question {
    pub position: u64,
    pub width: u8,
    pub prefixes: Bytes,
}

/// What the receiver has in place of a block.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Block {
    Same,
    Other,
    Hole,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub blocks: Vec<Block>,
    /// Of the whole hashes of the blocks that seem to be the same.
    pub digest: Hash,
}

fn digest(hashes: &[Hash], blocks: &[Block]) -> Hash {
    let same = hashes.iter().zip(blocks).filter(|it| *it.1 == Block::Same);
    index::hash(Vec::from_iter(same.map(|it| *it.0)).as_flattened())
}

impl Question {
    pub fn answer(&self, index: &Index) -> Result<Answer> {
        ensure!(
            WIDTHS.contains(&self.width),
            "the sender's prefixes have {} bytes",
            self.width
        );
        let prefixes = self.prefixes.chunks(self.width.into());
        let hashes = index.hashes_at(self.position, prefixes.len())?;
        let judge = |(hash, prefix): (&Hash, &[u8])| match *hash {
            _ if hash.starts_with(prefix) => Block::Same,
            ZEROS => Block::Hole,
            _ => Block::Other,
        };
        let blocks = Vec::from_iter(hashes.iter().zip(prefixes).map(judge));
        let digest = digest(&hashes, &blocks);
        Ok(Answer { blocks, digest })
    }
}

/// The receiver's hashes at a position, as far as a pass over the `own` blocks needs them.
fn compare(
    own: &[Hash],
    position: u64,
    ask: &mut impl FnMut(Question) -> Result<Answer>,
) -> Result<Vec<Hash>> {
    for width in WIDTHS {
        let prefixes = own.iter().flat_map(|hash| &hash[..width.into()]);
        let answer = ask(Question {
            position,
            width,
            prefixes: prefixes.copied().collect(),
        })?;
        if answer.blocks.len() == own.len() && answer.digest == digest(own, &answer.blocks) {
            let hash = |(own, block): (&Hash, Block)| match block {
                Block::Same => *own,
                Block::Other => OTHER,
                Block::Hole => ZEROS,
            };
            return Ok(own.iter().zip(answer.blocks).map(hash).collect());
        }
    }
    bail!("the receiver's comparison of blocks is wrong")
}

/// A large file that both ends have.
pub(crate) struct Pair {
    pub own: Entry,
    pub listed: Entry,
    /// Where its hashes belong in the sender's copy of the receiver's index.
    pub position: u64,
}

impl Pair {
    /// Adds the hashes that the receiver has not listed. `index` is that of the sender's own files,
    /// which must not change.
    pub fn complete(
        &self,
        index: &Index,
        listing: &mut Builder,
        mut ask: impl FnMut(Question) -> Result<Answer>,
    ) -> Result<()> {
        let size = self.own.size().min(self.listed.size());
        for offset in (0..size).step_by(SEGMENT as usize) {
            let count = (size - offset).min(SEGMENT).div_ceil(index::BLOCK as u64);
            let skipped = hashes_length(offset);
            let mut hashes = index.hashes_at(self.own.hashes + skipped, count as usize)?;
            if self.own.kind != self.listed.kind {
                let position = self.listed.hashes.saturating_add(skipped);
                hashes = compare(&hashes, position, &mut ask)?;
            }
            if hashes.iter().any(|hash| *hash != ZEROS) {
                listing.put_hashes(self.position + skipped, hashes.as_flattened())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_is_equal_by_chance_hides_no_change() {
        let scratch = tempfile::tempdir().unwrap();
        let mut builder = Builder::new(scratch.path()).unwrap();
        let stored = [[1; 16], [2; 16], ZEROS, [4; 16]];
        builder.put_hashes(32, stored.as_flattened()).unwrap();
        let index = builder.finish().unwrap();
        let mut similar = [4; 16];
        similar[15] = 5;
        for (last, questions) in [([5; 16], 1), (similar, 2)] {
            let mut asked = 0;
            let mut ask = |question: Question| {
                asked += 1;
                question.answer(&index)
            };
            let found = compare(&[[1; 16], ZEROS, [3; 16], last], 32, &mut ask).unwrap();
            assert_eq!(found, [[1; 16], OTHER, ZEROS, OTHER]);
            assert_eq!(asked, questions);
        }
    }
}
