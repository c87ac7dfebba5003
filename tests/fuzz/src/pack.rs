//! Stores a target's corpus in one file. Each input is preceded by its length, as two little-endian bytes.

/// The maximum length of an input from libFuzzer.
pub const INPUT_BYTES_MAX: usize = 8192;

pub fn pack(inputs: &[Vec<u8>]) -> Vec<u8> {
    assert!(inputs.iter().all(|input| input.len() <= INPUT_BYTES_MAX));
    inputs
        .iter()
        .flat_map(|input| [&(input.len() as u16).to_le_bytes()[..], input].concat())
        .collect()
}

/// Splits a corpus file into its inputs. Returns `None` if the last input is truncated.
pub fn unpack(mut file: &[u8]) -> Option<Vec<&[u8]>> {
    let mut inputs = Vec::new();
    while !file.is_empty() {
        let (length, rest) = file.split_first_chunk()?;
        let (input, rest) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
        inputs.push(input);
        file = rest;
    }
    Some(inputs)
}
