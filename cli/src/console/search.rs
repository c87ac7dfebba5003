//! Searches for a string in a stream that arrives in chunks.

/// A search for a string in a stream. Of the chunks read so far, it keeps only the last few bytes, in which a match
/// could begin.
pub struct Search {
    text: Vec<u8>,
    tail: Vec<u8>,
}

impl Search {
    pub fn new(text: &[u8]) -> Self {
        Self { text: text.to_vec(), tail: Vec::new() }
    }

    /// Searches the next chunk of the stream. Returns whether a match ends in this chunk.
    pub fn feed(&mut self, piece: &[u8]) -> bool {
        if self.text.is_empty() {
            return true;
        }
        self.tail.extend_from_slice(piece);
        let found = self.tail.windows(self.text.len()).any(|window| window == self.text);
        let keep = self.tail.len().min(self.text.len() - 1);
        self.tail.drain(..self.tail.len() - keep);
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_found_across_chunk_boundaries() {
        let stream = b"tick 4\nlologin: ";
        for cut in 0..=stream.len() {
            let mut search = Search::new(b"login:");
            let found = [&stream[..cut], &stream[cut..]].map(|piece| search.feed(piece));
            assert!(found.contains(&true), "{cut}");
        }
        let mut bytewise = Search::new(b"login:");
        let found = stream.iter().filter(|byte| bytewise.feed(&[**byte])).count();
        assert_eq!(found, 1, "it is found once");
        assert!(!Search::new(b"x").feed(stream));
        assert!(Search::new(b"").feed(b""));
    }
}
