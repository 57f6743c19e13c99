//! Reads text files, tolerating the encodings and invisible characters that editors produce.

use std::{fs, io, path::Path};

use encoding_rs::UTF_8;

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
    decode_utf8_or_utf16(&fs::read(path)?)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and normalizes Unicode spaces and line endings. YAML
/// would read such a space as part of a key or value.
///
/// # Errors
///
/// Fails if the bytes are not valid text. The message gives the line and column.
pub fn decode_utf8_or_utf16(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    // ASCII text in UTF-16 is also valid UTF-8, with a NUL beside each character.
    if let Some(offset) = text.find('\0') {
        let fault = "is a NUL character, as in UTF-16 without a byte order mark";
        return Err(describe_invalid_text(&text[..offset], fault));
    }
    if is_malformed && let Some(offset) = text.find(char::REPLACEMENT_CHARACTER) {
        let fault = format!("is not {}", encoding.name());
        return Err(describe_invalid_text(&text[..offset], &fault));
    }
    let mut text = text.into_owned();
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

/// Returns the error for a `fault` in the character that follows `valid_text`.
fn describe_invalid_text(valid_text: &str, fault: &str) -> io::Error {
    let line = 1 + valid_text.matches('\n').count();
    let column = 1 + valid_text.chars().rev().take_while(|&c| c != '\n').count();
    let message = format!("line {line}, column {column} {fault}; save it as UTF-8");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: café\nport: 80\n";

    fn encode_utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn common_encodings_and_line_endings_decode_to_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        for (encoding, bytes) in [
            ("UTF-8", TEXT.into()),
            ("marked UTF-8", marked.clone().into()),
            ("UTF-16LE", encode_utf16(&marked, u16::to_le_bytes)),
            ("UTF-16BE", encode_utf16(&marked, u16::to_be_bytes)),
            (
                "joined files",
                marked.replace("port", "\u{feff}port").into(),
            ),
            ("no-break spaces", TEXT.replace(": ", ":\u{a0}").into()),
            ("old line ends", TEXT.replace('\n', "\r").into()),
        ] {
            let decoded = decode_utf8_or_utf16(&bytes).expect(encoding);
            assert_eq!(decoded, TEXT, "{encoding}");
        }
    }

    #[test]
    fn invalid_text_is_reported_with_its_position_and_cause() {
        let nul = "is a NUL character, as in UTF-16 without a byte order mark";
        let (latin1, cut_utf16) = (b"name: web\nzone: caf\xe9\n", b"\xff\xfea\0\n\0b");
        for (bytes, position, fault) in [
            (latin1.to_vec(), "line 2, column 10", "is not UTF-8"),
            (cut_utf16.to_vec(), "line 2, column 1", "is not UTF-16LE"),
            (
                encode_utf16(TEXT, u16::to_le_bytes),
                "line 1, column 2",
                nul,
            ),
            (
                encode_utf16("a: 1", u16::to_be_bytes),
                "line 1, column 1",
                nul,
            ),
        ] {
            let error = decode_utf8_or_utf16(&bytes).expect_err(fault).to_string();
            assert_eq!(error, format!("{position} {fault}; save it as UTF-8"));
        }
    }
}
