//! Makes text from objects, files and the network safe to print.

use std::borrow::Cow;

/// Replaces each character that a terminal or log viewer would act on with its JSON escape
/// sequence, such as `\n` or `\u001b`. The result is one line.
///
/// Backslashes are kept, so escaping twice changes nothing, and a line of JSON keeps its value.
pub fn escape_control_characters(text: &str) -> Cow<'_, str> {
    // The test of the bytes has no branch, and so is far faster for the usual ASCII.
    let is_printable_ascii = text
        .bytes()
        .fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    if is_printable_ascii || !text.contains(is_control_character) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ if is_control_character(character) => {
                escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => escaped.push(character),
        }
    }
    Cow::Owned(escaped)
}

/// Returns `word` as one argument of a shell command. Control characters become the escape sequences of `$'…'`,
/// so that the command still works after it has been printed.
pub fn quote_shell_word(word: &str) -> Cow<'_, str> {
    if !word.is_empty()
        && word
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-_./:".contains(character))
    {
        word.into()
    } else if word.contains(is_control_character) {
        // A shell without `$'…'` would take `\'` for the end of the word.
        let word = word.replace('\\', r"\\").replace('\'', r"\x27");
        format!("$'{}'", escape_control_characters(&word)).into()
    } else {
        format!("'{}'", word.replace('\'', r"'\''")).into()
    }
}

/// Returns whether a character is a C0 or C1 control, a line or paragraph separator, or changes the
/// direction of the text after it.
fn is_control_character(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bash_reads_a_printed_word_as_the_original() {
        for word in [
            "default/web-1",
            "",
            "x;echo hello",
            "`id` $HOME *",
            "it's \\",
            "a'\n\\n\x1b\u{202e}0",
        ] {
            let script = format!(
                "printf '[%s]' {}",
                escape_control_characters(&quote_shell_word(word))
            );
            let mut bash = std::process::Command::new("bash");
            let output = bash
                .env("LC_ALL", "C.UTF-8")
                .args(["-c", &script])
                .output()
                .unwrap();
            assert_eq!(
                String::from_utf8(output.stdout).unwrap(),
                format!("[{word}]")
            );
        }
    }

    #[test]
    fn controls_are_escaped_once_and_other_text_is_kept() {
        let escaped = escape_control_characters("a\x1b[2J\r\n\u{9b}\x7f\u{202e}\\ 나루");
        assert_eq!(escaped, r"a\u001b[2J\r\n\u009b\u007f\u202e\ 나루");
        assert_eq!(escape_control_characters(&escaped), escaped);
    }
}
