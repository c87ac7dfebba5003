//! A target's corpus as one file: each input follows its length, which has 2 bytes, little-endian.

/// The maximum length of an input from libFuzzer.
pub const INPUT_BYTES_MAX: usize = 8192;

pub fn pack(inputs: &[Vec<u8>]) -> Vec<u8> {
    assert!(inputs.iter().all(|input| input.len() <= INPUT_BYTES_MAX));
    inputs
        .iter()
        .flat_map(|input| [&(input.len() as u16).to_le_bytes()[..], input].concat())
        .collect()
}

/// `None` if the file ends within an input.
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
