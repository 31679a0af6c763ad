//! JSON that was edited by hand: comments, no-break spaces, typographic quotation marks, capitals in keys, a comma
//! after the last value.

use super::{TextFile, is_blank, is_quote};

/// A key of the outermost object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JsonKey {
    pub name: String,
    pub line: usize,
}

/// A file as strict JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Json {
    /// With the line numbers of the file, for the messages of a JSON parser.
    pub text: String,
    pub keys: Vec<JsonKey>,
    /// Each with its `#` or `//`.
    pub comments: Vec<String>,
}

/// The length of a string's contents. A straight `"` is closed only by another, so valid JSON is read as it stands.
fn string_length(opening: char, rest: &str) -> Option<usize> {
    let mut is_escaped = false;
    for (at, c) in rest.char_indices() {
        if !is_escaped && (c == '"' || opening != '"' && is_quote(c)) {
            return Some(at);
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    None
}

impl TextFile {
    /// The error has the line, but not the name of the file.
    pub fn json(&self) -> Result<Json, String> {
        let (mut json, mut depth) = (Json::default(), 0isize);
        for line in self.lines() {
            let mut rest = line.text.as_str();
            while let Some(c) = rest.chars().next() {
                if c == '#' || rest.starts_with("//") {
                    json.comments.push(rest.into());
                    break;
                }
                rest = &rest[c.len_utf8()..];
                if !is_quote(c) {
                    depth += isize::from(matches!(c, '{' | '[')) - isize::from(matches!(c, '}' | ']'));
                    if matches!(c, '}' | ']')
                        && let Some(before) = json.text.trim_end().strip_suffix(',')
                    {
                        json.text.replace_range(before.len()..=before.len(), " ");
                    }
                    // Outside strings the only letters are those of true, false and null.
                    json.text.push(if is_blank(c) { ' ' } else { c.to_ascii_lowercase() });
                    continue;
                }
                let unclosed = || format!("a quotation mark is not closed at line {}", line.number);
                let (string, closing) = rest.split_at(string_length(c, rest).ok_or_else(unclosed)?);
                if !line.is_unicode && !string.is_ascii() {
                    return Err(format!("a value is not UTF-8 at line {}", line.number));
                }
                rest = closing.strip_prefix(is_quote).unwrap_or(closing);
                let is_key = rest.trim_start_matches(is_blank).starts_with(':');
                let string = if is_key { string.to_ascii_lowercase() } else { string.into() };
                json.text += &format!("\"{string}\"");
                if is_key && depth == 1 {
                    json.keys.push(JsonKey { name: string, line: line.number });
                }
            }
            json.text.push('\n');
        }
        Ok(json)
    }
}
