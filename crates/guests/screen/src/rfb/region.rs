//! Rectangles, and regions made of them. A region tracks the parts of the screen that a viewer has not seen yet.

/// A region with more rectangles than this collapses into its bounding box.
const RECTS_MAX: usize = 256;

/// A rectangle. `right` and `bottom` are exclusive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rect {
    pub left: u32,
    pub top: u32,
    pub right: u32,
    pub bottom: u32,
}

impl Rect {
    pub fn new(left: u32, top: u32, width: u32, height: u32) -> Self {
        Self { left, top, right: left + width, bottom: top + height }
    }

    pub fn width(self) -> u32 {
        self.right - self.left
    }

    pub fn height(self) -> u32 {
        self.bottom - self.top
    }

    fn unless_empty(self) -> Option<Self> {
        (self.left < self.right && self.top < self.bottom).then_some(self)
    }

    pub fn intersection(self, other: Self) -> Option<Self> {
        let (left, top) = (self.left.max(other.left), self.top.max(other.top));
        let (right, bottom) = (self.right.min(other.right), self.bottom.min(other.bottom));
        Self { left, top, right, bottom }.unless_empty()
    }

    /// The smallest rectangle that contains both.
    pub fn around(self, other: Self) -> Self {
        Self {
            left: self.left.min(other.left),
            top: self.top.min(other.top),
            right: self.right.max(other.right),
            bottom: self.bottom.max(other.bottom),
        }
    }

    /// Splits the rectangle into tiles of at most this size, row by row.
    pub fn tiles(self, width: u32, height: u32) -> impl Iterator<Item = Self> {
        (self.top..self.bottom).step_by(height as usize).flat_map(move |top| {
            let lefts = (self.left..self.right).step_by(width as usize);
            lefts.filter_map(move |left| Self::new(left, top, width, height).intersection(self))
        })
    }
}

/// A set of rectangles that do not overlap. It may cover more area than was added.
#[derive(Default)]
pub struct Region(Vec<Rect>);

impl Region {
    pub fn add(&mut self, rect: Rect) {
        let Some(rect) = rect.unless_empty() else { return };
        self.remove(rect);
        match self.0.last_mut() {
            Some(last)
                if (last.left, last.right, last.bottom) == (rect.left, rect.right, rect.top) =>
            {
                last.bottom = rect.bottom;
            }
            _ => self.0.push(rect),
        }
        self.limit();
    }

    pub fn touches(&self, area: Rect) -> bool {
        self.0.iter().any(|rect| rect.intersection(area).is_some())
    }

    /// Removes and returns what lies within `area`.
    pub fn take(&mut self, area: Rect) -> Vec<Rect> {
        let taken = self.0.iter().filter_map(|rect| rect.intersection(area)).collect();
        self.remove(area);
        self.limit();
        taken
    }

    fn remove(&mut self, area: Rect) {
        for rect in std::mem::take(&mut self.0) {
            let Some(cut) = rect.intersection(area) else {
                self.0.push(rect);
                continue;
            };
            let rest = [
                Rect { bottom: cut.top, ..rect },
                Rect { top: cut.bottom, ..rect },
                Rect { left: rect.left, right: cut.left, ..cut },
                Rect { left: cut.right, right: rect.right, ..cut },
            ];
            self.0.extend(rest.into_iter().filter_map(Rect::unless_empty));
        }
    }

    fn limit(&mut self) {
        if self.0.len() > RECTS_MAX {
            self.0 = Vec::from_iter(self.0.iter().copied().reduce(Rect::around));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Rect = Rect { left: 0, top: 0, right: 1000, bottom: 1000 };

    fn pixels(rects: &[Rect]) -> u32 {
        rects.iter().map(|it| it.width() * it.height()).sum()
    }

    #[test]
    fn overlapping_rectangles_yield_each_pixel_once() {
        let mut region = Region::default();
        region.add(Rect::new(0, 0, 10, 10));
        region.add(Rect::new(5, 5, 10, 10));
        assert_eq!(pixels(&region.take(Rect::new(2, 2, 2, 2))), 4);
        assert!(!region.touches(Rect::new(2, 2, 2, 2)));
        assert_eq!(pixels(&region.take(ALL)), 175 - 4);
        assert!(!region.touches(ALL));
    }

    #[test]
    fn too_many_rectangles_become_one() {
        let mut region = Region::default();
        (0..=RECTS_MAX as u32).for_each(|at| region.add(Rect::new(2 * at, at, 1, 1)));
        assert_eq!(region.take(ALL), [Rect::new(0, 0, 513, 257)]);
    }
}
