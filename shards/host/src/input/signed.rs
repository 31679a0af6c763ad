//! Restores texts whose exact bytes matter after an editor or a mail program had them: licenses, node keys, PEM.
//!
//! The caller checks the signature or the encoding of the result, so a wrong restoration can't pass.

use super::{Line, TextFile, bare, is_blank, is_quote, keyword, trim};

/// The kind of value in a `name=value` line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Field {
    /// May hold spaces, quotation marks and `#`.
    Text,
    Word,
    Number,
    /// So many hexadecimal digits.
    Hex(usize),
}

/// A line without the `>` of a quoted mail.
fn unquoted_mail(text: &str) -> &str {
    trim(text.trim_start_matches(|c| c == '>' || is_blank(c)))
}

fn without_blanks(text: &str) -> String {
    text.chars().filter(|c| !is_blank(*c)).collect()
}

impl TextFile {
    /// The lines that are neither blank nor a comment, without the marks of a quoted mail.
    fn mailed_lines(&self) -> impl Iterator<Item = (&Line, &str)> {
        let lines = self.lines().iter().map(|line| (line, unquoted_mail(&line.text)));
        lines.filter(|(_, text)| !text.is_empty() && !text.starts_with('#'))
    }

    /// The digits, if the file is one hexadecimal word, however it is wrapped.
    pub fn hex_word(&self) -> Option<String> {
        let word: String = self.entries().map(|line| without_blanks(unquoted_mail(line.content()))).collect();
        let word = word.trim_matches(is_quote);
        (!word.is_empty() && word.chars().all(|c| c.is_ascii_hexdigit())).then(|| word.into())
    }

    /// The clean form of a file that has `heading` in its first line and `name=value` in the others. A line that begins
    /// with none of the names continues the value above it. No message quotes a value: it may be a secret.
    pub fn restored(&self, heading: &str, fields: &[(&str, Field)]) -> Result<String, String> {
        let mut lines = self.mailed_lines();
        let is_heading = |text: &str| {
            without_blanks(text.split('#').next().unwrap_or_default())
                .eq_ignore_ascii_case(&without_blanks(heading))
        };
        match lines.next() {
            Some((_, text)) if is_heading(text) => {}
            Some((line, _)) => return Err(self.at(line, format!("the first line is not '{heading}'"))),
            None => {
                return Err(format!("{}: it is empty; its first line should be '{heading}'", self.name()));
            }
        }
        let mut values: Vec<(&Line, &(&str, Field), Vec<&str>)> = Vec::new();
        for (line, text) in lines {
            let named = text.split_once('=').and_then(|(name, value)| {
                Some((fields.iter().find(|field| field.0 == keyword(name))?, trim(value)))
            });
            match (named, values.last_mut()) {
                (Some((field, value)), _) => values.push((line, field, vec![value])),
                (None, Some((_, (_, kind), parts))) if *kind == Field::Text || !text.contains('=') => {
                    parts.push(text);
                }
                (None, _) => return Err(self.at(line, "expected NAME=VALUE with a known name")),
            }
        }
        let mut clean = format!("{heading}\n");
        for (line, &(name, kind), parts) in values {
            let word: String =
                parts.iter().flat_map(|part| part.split('#').next()).map(without_blanks).collect();
            let word = bare(&word);
            let value = match kind {
                Field::Text => trim(&parts.join(" ")).to_string(),
                Field::Word => word.into(),
                Field::Number if word.parse::<u64>().is_ok() => word.into(),
                Field::Number => return Err(self.at(line, format!("{name} is not a number"))),
                Field::Hex(digits) if word.len() == digits && word.chars().all(|c| c.is_ascii_hexdigit()) => {
                    word.to_ascii_lowercase()
                }
                Field::Hex(digits) => {
                    return Err(self.at(line, format!("{name} is not {digits} hexadecimal digits")));
                }
            };
            clean += &format!("{name}={value}\n");
        }
        Ok(clean)
    }

    /// The PEM blocks of the file in their strict form (RFC 7468), without the text between them.
    pub fn pem(&self) -> Result<String, String> {
        let lines: Vec<&str> = self.mailed_lines().map(|(_, text)| text).collect();
        let all = lines.join(" ").replace(is_blank, " ");
        let mut clean = String::new();
        for block in all.split("-----BEGIN ").skip(1) {
            let cut =
                || format!("{}: a PEM block has no '-----END' line: the file is incomplete", self.name());
            let (label, rest) = block.split_once("-----").ok_or_else(cut)?;
            let (body, _) = rest.split_once("-----END ").ok_or_else(cut)?;
            let body: Vec<char> = without_blanks(body).chars().collect();
            clean += &format!("-----BEGIN {label}-----\n");
            body.chunks(64).for_each(|line| clean.extend(line.iter().chain(&['\n'])));
            clean += &format!("-----END {label}-----\n");
        }
        Ok(clean)
    }
}
