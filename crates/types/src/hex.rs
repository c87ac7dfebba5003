//! Bytes as hexadecimal text: two digits for each, without a prefix or separators.

/// Encodes bytes in lower-case hexadecimal.
pub fn encode(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// Decodes pairs of hexadecimal digits in either case; `None` for anything else.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(pair[0])? * 16 + digit(*pair.get(1)?)?).ok();
    text.as_bytes().chunks(2).map(byte).collect()
}

/// Like [`decode`], for exactly `N` bytes.
pub fn decode_array<const N: usize>(text: &str) -> Option<[u8; N]> {
    decode(text)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_is_written_in_lower_case_and_read_in_either() {
        assert_eq!(encode(&[0x00, 0x0a, 0xf1]), "000af1");
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        let text = encode(&bytes);
        assert_eq!(decode(&text.to_uppercase()), Some(bytes.clone()));
        assert_eq!(decode(&text), Some(bytes));
        assert_eq!(decode(""), Some(Vec::new()));
    }

    #[test]
    fn anything_but_pairs_of_digits_is_refused() {
        for wrong in ["0", "abc", "0g", "+1", "0x01", " 01 ", "é"] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn an_array_needs_its_exact_length() {
        assert_eq!(["01", "0102", "010203"].map(decode_array::<2>), [None, Some([1, 2]), None]);
    }
}
