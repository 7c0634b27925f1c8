//! Turns the bytes of a configuration file into text. TOML is UTF-8, but editors also save UTF-16 and Latin-1.

use dunlin_proto::problem::Problem;

/// Decodes UTF-8 or UTF-16. A byte that is not UTF-8 becomes U+FFFD, so that a comment in Latin-1 does no harm.
pub(super) fn decode(bytes: &[u8]) -> Result<String, Problem> {
    const SAVE: &str = "save it as UTF-8";
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes
            .as_chunks::<2>()
            .0
            .iter()
            .map(|pair| unit([pair[0], pair[1]]))
            .collect();
        let text = String::from_utf16(&units)
            .ok()
            .filter(|_| units.len() * 2 == bytes.len());
        text.ok_or_else(|| Problem::new("it begins as UTF-16, but is not valid UTF-16", SAVE))
    };
    // Without a byte order mark the first character tells the encoding, because it is ASCII in TOML.
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] | [1..=255, 0, 0, 0, ..] | [0, 0, 0, 1..=255, ..] => {
            return Err(Problem::new("it is in UTF-32", SAVE));
        }
        [0xff, 0xfe, ..] | [1..=255, 0, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=255, ..] => utf16(u16::from_be_bytes)?,
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    if text.contains('\0') {
        return Err(Problem::new(
            "it has NUL bytes, so it is not text in one encoding",
            SAVE,
        ));
    }
    Ok(text.trim_start_matches('\u{feff}').into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf_16_is_read_in_both_orders_with_and_without_a_mark() {
        let text = "a = 'ü' # 😀\r\n";
        for marked in [text.to_owned(), format!("\u{feff}{text}")] {
            assert_eq!(decode(marked.as_bytes()).unwrap(), text);
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = marked.encode_utf16().flat_map(order).collect();
                assert_eq!(decode(&bytes).unwrap(), text);
                assert!(decode(&bytes[..bytes.len() - 1]).unwrap_err().what.contains("UTF-16"));
            }
        }
    }

    #[test]
    fn other_encodings_are_named() {
        assert!(decode(b"\xff\xfe\0\0a\0\0\0").unwrap_err().what.contains("UTF-32"));
        assert!(decode(b"a = 1\nb\0 \0").unwrap_err().what.contains("NUL"));
    }
}
