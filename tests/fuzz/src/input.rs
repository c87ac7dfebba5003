//! Reads the input of fuzz targets, and writes their seeds. Any bytes are a valid input, and reading past the end
//! yields zeros.

/// The marker bytes that select how a number is encoded. If the first byte is lower than all markers, it is the number
/// itself. The markers let a single mutation turn a number into a limit of an integer type.
const U16: u8 = 0xfa;
const U32: u8 = 0xfb;
const U64: u8 = 0xfc;
const BELOW_U32_MAX: u8 = 0xfd;
const BELOW_U64_MAX: u8 = 0xfe;
const POWER_OF_TWO: u8 = 0xff;

/// A seed input of the fuzzer stores a file sparsely, as separate runs of data. This many consecutive zeros end a run.
const GAP_BYTES: usize = 48;

pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, count: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        taken
    }

    fn fixed(&mut self, count: usize) -> u64 {
        self.take(count).iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    pub fn number(&mut self) -> u64 {
        match self.fixed(1) as u8 {
            U16 => self.fixed(2),
            U32 => self.fixed(4),
            U64 => self.fixed(8),
            BELOW_U32_MAX => u64::from(u32::MAX) - self.fixed(1),
            BELOW_U64_MAX => u64::MAX - self.fixed(1),
            POWER_OF_TWO => 1 << (self.fixed(1) % 64),
            small => small.into(),
        }
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.number() as usize % limit
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Reads the kind of the next step, as a number less than `kinds`. Returns `None` at the end of the input.
    pub fn step(&mut self, kinds: u64) -> Option<u64> {
        (!self.0.is_empty()).then(|| self.number() % kinds)
    }

    pub fn bytes(&mut self) -> &'a [u8] {
        let count = self.number();
        self.take(count as usize)
    }

    /// Builds a sparse file from the rest of the input: a length, and then pieces of data with their offsets. All other
    /// bytes are zero, so the fuzzer's mutations hit headers and tables rather than padding.
    pub fn file(&mut self, bytes_max: usize) -> Vec<u8> {
        let mut file = vec![0; self.below(bytes_max)];
        while !self.0.is_empty() {
            let (at, piece) = (self.below(bytes_max), self.bytes());
            if let Some(rest) = file.get_mut(at..) {
                let count = piece.len().min(rest.len());
                rest[..count].copy_from_slice(&piece[..count]);
            }
        }
        file
    }

    /// Replaces up to three parts of `bytes`.
    pub fn edit(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..self.below(4) {
            let at = self.below(bytes.len() + 1);
            let end = at + self.below(bytes.len() - at + 1);
            bytes.splice(at..end, self.bytes().iter().copied());
        }
    }
}

/// Writes what [`Input`] reads.
#[derive(Default, Clone)]
pub struct Seed(pub Vec<u8>);

impl Seed {
    pub fn of(numbers: &[u64]) -> Self {
        Self::default().numbers(numbers)
    }

    pub fn numbers(mut self, numbers: &[u64]) -> Self {
        for number in numbers {
            let (tag, count) = match *number {
                small if small < U16.into() => (small as u8, 0),
                ..=0xffff => (U16, 2),
                0x1_0000..=0xffff_ffff => (U32, 4),
                _ => (U64, 8),
            };
            self.0.push(tag);
            self.0.extend(&number.to_le_bytes()[..count]);
        }
        self
    }

    pub fn bytes(self, bytes: &[u8]) -> Self {
        let mut seed = self.numbers(&[bytes.len() as u64]);
        seed.0.extend(bytes);
        seed
    }

    pub fn file(self, file: &[u8]) -> Vec<u8> {
        let used: Vec<usize> = (0..file.len()).filter(|at| file[*at] != 0).collect();
        let pieces = used.chunk_by(|at, next| next - at <= GAP_BYTES);
        let add = |seed: Self, piece: &[usize]| {
            // Include some trailing zeros, which may be the rest of a field.
            let end = (piece[piece.len() - 1] + 8).min(file.len());
            seed.numbers(&[piece[0] as u64]).bytes(&file[piece[0]..end])
        };
        pieces.fold(self.numbers(&[file.len() as u64]), add).0
    }
}

/// Copies `bytes` into `file` at the offset `at`. Copies nothing unless all of the bytes fit.
pub fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
    if let Some(place) = file.get_mut(at..).and_then(|rest| rest.get_mut(..bytes.len())) {
        place.copy_from_slice(bytes);
    }
}
