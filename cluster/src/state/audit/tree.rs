//! The right edge of a Merkle tree (RFC 9162 §2.1.1), which is enough to append leaves and to
//! compute the root.

use sha2::{Digest, Sha256};

/// A SHA-256 hash of a leaf or a subtree.
pub type Hash = [u8; 32];

/// A Merkle tree without its leaves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    size: u64,
    /// The roots of the complete subtrees, largest first. There is one for each bit set in `size`.
    edge: Vec<Hash>,
}

impl Tree {
    /// Rebuilds a tree from the result of [`Tree::edge`]. Returns `None` if the edge doesn't fit
    /// the size, or if the size is too large to have been reached by appending.
    pub fn from_edge(size: u64, edge: &[u8]) -> Option<Tree> {
        let (hashes, rest) = edge.as_chunks::<32>();
        let fits = rest.is_empty() && hashes.len() == size.count_ones() as usize;
        (fits && size < 1 << 62).then(|| Tree {
            size,
            edge: hashes.to_vec(),
        })
    }

    /// Returns the number of leaves.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the concatenated roots of the complete subtrees, largest first.
    pub fn edge(&self) -> &[u8] {
        self.edge.as_flattened()
    }

    /// Appends a leaf.
    pub fn push(&mut self, leaf: &[u8]) {
        let hasher = Sha256::new_with_prefix([0]).chain_update(leaf);
        let mut hash = hasher.finalize().into();
        let kept = self.edge.len() - self.size.trailing_ones() as usize;
        for left in self.edge.drain(kept..).rev() {
            hash = parent(&left, &hash);
        }
        self.edge.push(hash);
        self.size += 1;
    }

    /// Returns the Merkle Tree Hash.
    pub fn root(&self) -> Hash {
        let subtrees = self.edge.iter().rev().copied();
        let root = subtrees.reduce(|right, left| parent(&left, &right));
        root.unwrap_or_else(|| Sha256::digest([]).into())
    }
}

fn parent(left: &Hash, right: &Hash) -> Hash {
    let hasher = Sha256::new_with_prefix([1]).chain_update(left);
    hasher.chain_update(right).finalize().into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The recursive definition from RFC 9162 §2.1.1.
    fn merkle_tree_hash(leaves: &[Vec<u8>]) -> Hash {
        let input = match leaves {
            [] => Vec::new(),
            [leaf] => [&[0], leaf.as_slice()].concat(),
            _ => {
                let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
                [&[1][..], &merkle_tree_hash(left), &merkle_tree_hash(right)].concat()
            }
        };
        Sha256::digest(input).into()
    }

    #[test]
    fn an_edge_must_fit_its_size() {
        assert_eq!(Tree::from_edge(0, &[0; 32]), None);
        assert_eq!(Tree::from_edge(3, &[0; 32]), None);
        assert_eq!(Tree::from_edge(1, &[0; 33]), None);
        assert_eq!(Tree::from_edge(u64::MAX, &[0; 64 * 32]), None);
        assert_eq!(Tree::from_edge(0, &[]), Some(Tree::default()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn the_root_matches_the_rfc_at_every_size(
            leaves in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..70),
        ) {
            let mut tree = Tree::default();
            prop_assert_eq!(tree.root(), merkle_tree_hash(&[]));
            for (index, leaf) in leaves.iter().enumerate() {
                tree = Tree::from_edge(tree.size(), tree.edge()).unwrap();
                tree.push(leaf);
                prop_assert_eq!(tree.root(), merkle_tree_hash(&leaves[..=index]));
            }
        }
    }
}
