//! A sparse map from pages to numbers, for memory in which few pages have an entry.

use std::ops::Range;

/// Number of pages per summary flag in `marks`.
const PAGES_PER_MARK: usize = 64;

/// Stores a `u32` for each page, 0 by default. Each range of pages has a flag in `marks`. A lookup in a range without
/// values reads only that flag. This avoids page faults on `numbers`, which is large if guest memory is.
#[derive(Clone, Debug, Default)]
pub struct SparsePages {
    numbers: Vec<u32>,
    marks: Vec<bool>,
}

impl SparsePages {
    pub fn new(pages: u64) -> Self {
        let pages = pages as usize;
        Self { numbers: vec![0; pages], marks: vec![false; pages.div_ceil(PAGES_PER_MARK)] }
    }

    pub fn page_count(&self) -> u64 {
        self.numbers.len() as u64
    }

    /// The value stored for a page. Returns 0 if it has none or is out of range.
    pub fn get(&self, page: u64) -> u32 {
        let page = page as usize;
        match self.marks.get(page / PAGES_PER_MARK) {
            Some(true) => self.numbers.get(page).copied().unwrap_or(0),
            _ => 0,
        }
    }

    /// Stores a value for a page, which must be in range.
    pub fn set(&mut self, page: u64, number: u32) {
        self.numbers[page as usize] = number;
        self.marks[page as usize / PAGES_PER_MARK] = true;
    }

    /// Whether a value is stored for any of these pages.
    pub fn has_any(&self, pages: Range<u64>) -> bool {
        let (start, end) = (pages.start as usize, pages.end as usize);
        let marks = self.marks.get(start / PAGES_PER_MARK..end.div_ceil(PAGES_PER_MARK));
        marks.is_some_and(|marks| marks.contains(&true))
            && self.numbers.get(start..end).is_some_and(|all| all.iter().any(|one| *one != 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn get_and_has_any_find_only_the_set_pages() {
        let mut pages = SparsePages::new(200);
        pages.set(70, 5);
        pages.set(199, 1);
        assert_eq!([69, 70, 199, 200, 1 << 40].map(|page| pages.get(page)), [0, 5, 1, 0, 0]);
        assert!(pages.has_any(0..71) && pages.has_any(70..71) && pages.has_any(128..200));
        assert!(!pages.has_any(0..70) && !pages.has_any(71..199) && !pages.has_any(70..70));
        assert!(!pages.has_any(190..201), "the range is out of bounds");
        assert!(!SparsePages::default().has_any(0..1));
    }
}
