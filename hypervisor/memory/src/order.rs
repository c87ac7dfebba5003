//! In which order the background loads memory: first what the guest wrote last, because it goes on with that.

use std::cmp::Reverse;
use std::ops::Range;

use bellwether_statefile::StateFile;

/// The groups of so many chunks in a row of which pages are wanted, a bit each. Those of the newest round
/// come first, and those of one round as they lie in memory.
pub(crate) fn hottest_first(file: &StateFile, wanted: &[u64], group: u64) -> Vec<Range<u64>> {
    let count = wanted.len() as u64;
    let all = (0..count).step_by(group as usize).map(|first| first..(first + group).min(count));
    let round = |chunk: u64| (wanted[chunk as usize] != 0).then(|| file.last_round(chunk));
    let with_round = |chunks: Range<u64>| Some((chunks.clone().filter_map(round).max()?, chunks));
    let mut groups: Vec<_> = all.filter_map(with_round).collect();
    groups.sort_by_key(|(round, _)| Reverse(*round));
    groups.into_iter().map(|(_, chunks)| chunks).collect()
}
