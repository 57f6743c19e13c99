//! Reads text files, tolerating the encodings and invisible characters that editors produce.

use std::{fs, io, path::Path};

/// Maximum file size in bytes, enough for 80,000 Services with their endpoints.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// Unicode spaces that look like an ASCII space. They are common in text copied from web pages.
const UNICODE_SPACES: [char; 4] = ['\u{a0}', '\u{2007}', '\u{202f}', '\u{3000}'];
/// Invisible characters: the byte order mark and the zero-width space.
const ZERO_WIDTH_CHARS: [char; 2] = ['\u{feff}', '\u{200b}'];

/// Reads a regular file of at most 256 MiB and decodes it from UTF-8 or UTF-16.
pub fn read_text_file(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        let message = "it is not a regular file";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    if metadata.len() > MAX_FILE_BYTES {
        let message = format!(
            "it has {} bytes, but the limit is {MAX_FILE_BYTES}; split it",
            metadata.len()
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    decode_utf8_or_utf16(fs::read(path)?)
}

/// Decodes UTF-8 or UTF-16 text, and normalizes Unicode spaces and line endings for the YAML
/// parser.
///
/// # Errors
///
/// Fails if the bytes are not valid text. The message gives the line and column.
pub fn decode_utf8_or_utf16(bytes: Vec<u8>) -> io::Result<String> {
    let mut text = match decode_utf16(&bytes) {
        Some(text) => text,
        None => String::from_utf8(bytes).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = 1 + valid.iter().filter(|&&byte| byte == b'\n').count();
            let before = valid.rsplit(|&byte| byte == b'\n').next();
            let before = String::from_utf8_lossy(before.unwrap_or_default());
            let column = 1 + before.chars().count();
            let message = format!("line {line}, column {column} is not UTF-8; save it as UTF-8");
            io::Error::new(io::ErrorKind::InvalidData, message)
        })?,
    };
    if !text.is_ascii() && (text.contains(UNICODE_SPACES) || text.contains(ZERO_WIDTH_CHARS)) {
        text = text
            .replace(ZERO_WIDTH_CHARS, "")
            .replace(UNICODE_SPACES, " ");
    }
    // Convert classic Mac OS line endings (CR only).
    if !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok(text)
}

/// Decodes `bytes` as UTF-16 if they start with a byte order mark or one of the first two bytes is
/// zero.
fn decode_utf16(bytes: &[u8]) -> Option<String> {
    let unit: fn([u8; 2]) -> u16 = match *bytes {
        [0xff, 0xfe, ..] | [1..=255, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..=255, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let (pairs, rest) = bytes.as_chunks();
    let units = pairs.iter().map(|&pair| unit(pair));
    let text: Result<String, _> = char::decode_utf16(units).collect();
    text.ok().filter(|_| rest.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: café\nport: 80\n";

    #[test]
    fn common_encodings_and_line_endings_decode_to_the_same_text() {
        let little = || TEXT.encode_utf16().flat_map(u16::to_le_bytes);
        let big = || TEXT.encode_utf16().flat_map(u16::to_be_bytes);
        let spaced = TEXT.replace(": ", ":\u{a0}");
        for (encoding, bytes) in [
            ("UTF-8", TEXT.as_bytes().to_vec()),
            ("marked UTF-8", format!("\u{feff}{TEXT}").into_bytes()),
            ("UTF-16", [0xff, 0xfe].into_iter().chain(little()).collect()),
            ("UTF-16BE", [0xfe, 0xff].into_iter().chain(big()).collect()),
            ("unmarked UTF-16", little().collect()),
            ("unmarked UTF-16BE", big().collect()),
            ("no-break spaces", spaced.into_bytes()),
            ("old line ends", TEXT.replace('\n', "\r").into_bytes()),
        ] {
            assert_eq!(
                decode_utf8_or_utf16(bytes).expect(encoding),
                TEXT,
                "{encoding}"
            );
        }
    }

    #[test]
    fn invalid_utf8_is_reported_with_line_and_column() {
        let error =
            decode_utf8_or_utf16(b"name: web\nzone: caf\xe9\n".to_vec()).expect_err("Latin-1");
        assert!(
            error.to_string().starts_with("line 2, column 10 is not"),
            "{error}"
        );
    }
}
