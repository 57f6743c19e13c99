//! Text files as people save them.

use std::{fs, io, path::Path};

/// The most that one file may hold, in bytes: 80,000 Services with their endpoints.
const MAX_FILE: u64 = 256 << 20;

/// Spaces that look like the ordinary one, as text that was copied from a web page has them.
const SPACES: [char; 4] = ['\u{a0}', '\u{2007}', '\u{202f}', '\u{3000}'];
/// Characters that nobody sees, of which the first also marks the start of a file.
const UNSEEN: [char; 2] = ['\u{feff}', '\u{200b}'];

/// Reads a regular file of a sane size, in UTF-8 or UTF-16.
pub fn contents(path: &Path) -> io::Result<String> {
    let facts = fs::metadata(path)?;
    if !facts.is_file() {
        let what = "it is not a regular file";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    if facts.len() > MAX_FILE {
        let what = format!(
            "it has {} bytes, but the limit is {MAX_FILE}; split it",
            facts.len()
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, what));
    }
    decode(fs::read(path)?)
}

/// Text as YAML wants it, out of what editors write.
///
/// # Errors
/// Where it is no text, with line and column.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let mut text = match utf16(&bytes) {
        Some(text) => text,
        None => String::from_utf8(bytes).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = 1 + valid.iter().filter(|&&byte| byte == b'\n').count();
            let before = valid.rsplit(|&byte| byte == b'\n').next();
            let before = String::from_utf8_lossy(before.unwrap_or_default());
            let column = 1 + before.chars().count();
            let what = format!("line {line}, column {column} is not UTF-8; save it as UTF-8");
            io::Error::new(io::ErrorKind::InvalidData, what)
        })?,
    };
    if !text.is_ascii() && (text.contains(SPACES) || text.contains(UNSEEN)) {
        text = text.replace(UNSEEN, "").replace(SPACES, " ");
    }
    // Lines that end as on old Macs, all of them.
    if !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok(text)
}

/// The text of bytes in UTF-16: marked as such, or with a zero beside their first character.
fn utf16(bytes: &[u8]) -> Option<String> {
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
    fn text_is_read_as_editors_write_it() {
        let little = || TEXT.encode_utf16().flat_map(u16::to_le_bytes);
        let big = || TEXT.encode_utf16().flat_map(u16::to_be_bytes);
        let spaced = TEXT.replace(": ", ":\u{a0}");
        for (how, bytes) in [
            ("UTF-8", TEXT.as_bytes().to_vec()),
            ("marked UTF-8", format!("\u{feff}{TEXT}").into_bytes()),
            ("UTF-16", [0xff, 0xfe].into_iter().chain(little()).collect()),
            ("UTF-16BE", [0xfe, 0xff].into_iter().chain(big()).collect()),
            ("unmarked UTF-16", little().collect()),
            ("unmarked UTF-16BE", big().collect()),
            ("no-break spaces", spaced.into_bytes()),
            ("old line ends", TEXT.replace('\n', "\r").into_bytes()),
        ] {
            assert_eq!(decode(bytes).expect(how), TEXT, "{how}");
        }
    }

    #[test]
    fn what_is_no_text_is_named_by_its_place() {
        let error = decode(b"name: web\nzone: caf\xe9\n".to_vec()).expect_err("Latin-1");
        assert!(
            error.to_string().starts_with("line 2, column 10 is not"),
            "{error}"
        );
    }
}
