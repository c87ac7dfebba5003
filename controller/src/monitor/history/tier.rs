//! A tier: the segments that cover one range of time.
//!
//! A segment is removed when newer ones cover the range. That is measured by the spans of their frames, and never by
//! the clock, so a wrong clock erases nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::frame::{self, Contents, Frame, Header, Position};
use super::segment::Segment;

const HOUR_MS: u64 = 3_600_000;
/// A segment covers this part of its range, which a tier can therefore exceed by as much.
const SEGMENTS_PER_RANGE: u64 = 12;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Range {
    Hour,
    Day,
    Month,
}

impl Range {
    pub const ALL: [Self; 3] = [Self::Hour, Self::Day, Self::Month];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Month => "month",
        }
    }

    pub fn from_word(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|range| range.as_str() == word)
    }

    pub const fn length_ms(self) -> u64 {
        match self {
            Self::Hour => HOUR_MS,
            Self::Day => 24 * HOUR_MS,
            Self::Month => 30 * 24 * HOUR_MS,
        }
    }

    /// The time between two frames. For the hour, it is longer in a large cluster.
    pub const fn step_ms(self) -> u32 {
        match self {
            Self::Hour => 5_000,
            Self::Day => 300_000,
            Self::Month => 7_200_000,
        }
    }
}

/// The name of a segment's file. Names sort by age within a range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Name {
    pub range: Range,
    first: Position,
    /// A random number, because two leaders can begin a segment at the same position.
    nonce: u32,
}

impl Name {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let name = Self {
            range: Range::from_word(parts.next()?)?,
            first: Position {
                era: parts.next()?.parse().ok()?,
                at_ms: parts.next()?.parse().ok()?,
            },
            nonce: parts.next()?.parse().ok()?,
        };
        if name.to_string() == text { Some(name) } else { None }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { range, first, nonce } = self;
        write!(f, "{}.{}.{}.{nonce}", range.as_str(), first.era, first.at_ms)
    }
}

pub struct Tier {
    range: Range,
    dir: PathBuf,
    segments: BTreeMap<Name, Segment>,
    /// The segment that this process has begun last.
    own: Option<Name>,
}

impl Tier {
    pub fn open(dir: &Path, range: Range) -> Self {
        let mut tier = Self { range, dir: dir.to_owned(), segments: BTreeMap::new(), own: None };
        for file in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = file.file_name().to_str().and_then(Name::parse);
            if let Some(name) = name.filter(|name| name.range == range) {
                tier.load(name);
            }
        }
        tier
    }

    fn path(&self, name: Name) -> PathBuf {
        self.dir.join(name.to_string())
    }

    /// Takes from a file what is usable, or removes it.
    fn load(&mut self, name: Name) {
        match Segment::open(self.path(name)) {
            Ok(segment) if segment.bytes() > 0 => drop(self.segments.insert(name, segment)),
            _ => {
                self.segments.remove(&name);
                Segment::new(self.path(name)).remove();
            }
        }
    }

    pub const fn segments(&self) -> &BTreeMap<Name, Segment> {
        &self.segments
    }

    pub fn headers(&self) -> impl Iterator<Item = Header> {
        self.segments.values().flat_map(Segment::headers)
    }

    pub fn newest(&self) -> Option<Position> {
        self.headers().map(|header| header.position).max()
    }

    fn span_ms(&self) -> u64 {
        self.segments.values().map(Segment::span_ms).sum()
    }

    pub fn visit(&self, is_wanted: impl Fn(&Header) -> bool, mut visit: impl FnMut(Frame<'_>)) {
        for segment in self.segments.values() {
            segment.visit(&is_wanted, &mut visit);
        }
    }

    /// Writes a new frame.
    pub fn push(
        &mut self,
        position: Position,
        span_ms: u32,
        contents: &Contents,
    ) -> io::Result<()> {
        let name = match self.segments.last_key_value() {
            Some((name, segment))
                if self.own == Some(*name)
                    && name.first.era == position.era
                    && segment.span_ms() < self.range.length_ms() / SEGMENTS_PER_RANGE =>
            {
                *name
            }
            _ => Name { range: self.range, first: position, nonce: Uuid::new_v4().as_fields().0 },
        };
        // After a failure, the file may be shorter than its copies, so it must get no new frames.
        self.own = None;
        self.append(name, &frame::encode(position, span_ms, contents))?;
        self.own = Some(name);
        Ok(())
    }

    /// Appends whole frames to a segment, which may be new, and removes the segments that are no longer needed.
    pub fn append(&mut self, name: Name, frames: &[u8]) -> io::Result<()> {
        bellwether_member::create_private_dir(&self.dir).map_err(io::Error::other)?;
        let path = self.path(name);
        let appended = self.segments.entry(name).or_insert(Segment::new(path)).append(frames);
        if appended.is_err() {
            self.load(name);
        }
        let mut span_ms = self.span_ms();
        while let Some(oldest) = self.segments.first_entry()
            && span_ms - oldest.get().span_ms() >= self.range.length_ms()
        {
            span_ms -= oldest.get().span_ms();
            oldest.remove().remove();
        }
        appended
    }

    /// The offset from which to copy another controller's segment of this length. `None` if this tier has all of it, or
    /// would remove it at once.
    pub fn lacks(&self, name: Name, bytes: u64) -> Option<u64> {
        let is_oldest = self.segments.keys().all(|own| name < *own);
        if is_oldest && self.span_ms() >= self.range.length_ms() {
            return None;
        }
        let offset = self.segments.get(&name).map_or(0, Segment::bytes);
        if offset < bytes { Some(offset) } else { None }
    }
}
