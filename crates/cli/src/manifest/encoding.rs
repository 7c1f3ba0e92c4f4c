//! Decodes the bytes of a file as editors and shells save them.

/// The text of a file in UTF-8, or in UTF-16 as PowerShell's `>` and some editors write it. A byte
/// order mark is removed.
///
/// # Errors
/// Why the bytes are neither.
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let wide = match bytes[..] {
        [0xff, 0xfe, ..] => Some((&bytes[2..], false)),
        [0xfe, 0xff, ..] => Some((&bytes[2..], true)),
        // Without a mark: a manifest begins with ASCII characters.
        [1..=u8::MAX, 0, 1..=u8::MAX, 0, ..] => Some((&bytes[..], false)),
        [0, 1..=u8::MAX, 0, 1..=u8::MAX, ..] => Some((&bytes[..], true)),
        _ => None,
    };
    let Some((wide, is_big_endian)) = wide else {
        let text = String::from_utf8(bytes).map_err(|error| error.utf8_error().to_string())?;
        return Ok(text
            .strip_prefix('\u{feff}')
            .map(str::to_owned)
            .unwrap_or(text));
    };
    if wide.len() % 2 != 0 {
        return Err("it looks like UTF-16, but ends in the middle of a character".to_owned());
    }
    let text = match is_big_endian {
        true => String::from_utf16be(wide),
        false => String::from_utf16le(wide),
    };
    text.map_err(|_| "it looks like UTF-16, but is damaged".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_reads_the_same_in_each_encoding() {
        let text = "kind: Service # \u{2192} \u{1f419}\n";
        let wide = |mark: &[u8], unit: fn(u16) -> [u8; 2]| {
            let units = text.encode_utf16().flat_map(unit);
            decode(mark.iter().copied().chain(units).collect())
        };
        let read = Ok(text.to_owned());
        assert_eq!(decode(text.as_bytes().to_vec()), read);
        assert_eq!(decode(format!("\u{feff}{text}").into_bytes()), read);
        assert_eq!(wide(&[0xff, 0xfe], u16::to_le_bytes), read);
        assert_eq!(wide(&[0xfe, 0xff], u16::to_be_bytes), read);
        assert_eq!(wide(&[], u16::to_le_bytes), read);
        assert_eq!(wide(&[], u16::to_be_bytes), read);
        assert_eq!(decode(Vec::new()), Ok(String::new()));
        assert!(decode(b"caf\xe9".to_vec()).is_err());
        assert!(decode(vec![0xff, 0xfe, 0x61]).is_err());
    }
}
