//! Fits tables and lines into the width of a terminal. A number is shown whole or not at all, because `23.5/3` for
//! `23.5/319.4` is a wrong number. Text that is shortened ends with `…`.

use crate::tables::Grid;
use ratatui::text::{Line, Span};

/// A column of text is not made narrower than this, or than its heading.
const MIN_TEXT_WIDTH: usize = 6;

fn width_of(text: &str) -> usize {
    Span::raw(text).width()
}

/// The longest start of `text` within `width` columns.
fn start_within(text: &str, width: usize) -> &str {
    let mut used = 0;
    let is_beyond = |c: char| {
        used += width_of(c.encode_utf8(&mut [0; 4]));
        used > width
    };
    &text[..text.find(is_beyond).unwrap_or(text.len())]
}

/// The text within `width` columns. A number that the end would cut is left out.
pub fn clip(text: &str, width: usize) -> String {
    if width_of(text) <= width {
        return text.into();
    }
    let is_of_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut kept = start_within(text, width.saturating_sub(1));
    let after = &text[kept.len()..];
    let after = if kept.ends_with('.') { after } else { after.strip_prefix('.').unwrap_or(after) };
    if after.starts_with(|c: char| c.is_ascii_digit()) {
        kept = kept.trim_end_matches(is_of_number);
    }
    if width == 0 { String::new() } else { format!("{kept}…") }
}

/// Breaks a line between words. A word that is longer than a row goes on in the next one.
pub fn wrap(line: Line<'static>, width: usize) -> Vec<Line<'static>> {
    let (mut rows, mut row) = (Vec::new(), Line::default());
    for span in &line.spans {
        for mut word in span.content.split_inclusive(' ') {
            if row.width() > 0 && row.width() + width_of(word.trim_end()) > width {
                rows.push(std::mem::take(&mut row));
            }
            while width > 1 && width_of(word.trim_end()) > width {
                let start = start_within(word, width);
                rows.push(Span::styled(start.to_string(), span.style).into());
                word = &word[start.len()..];
            }
            row.push_span(Span::styled(word.to_string(), span.style));
        }
    }
    rows.push(row);
    rows
}

/// The widths of a table's first columns; the others are not shown.
pub struct Columns {
    pub widths: Vec<usize>,
    pub spacing: usize,
}

/// Makes a table fit: first by less space between columns, then by shorter text, then without the last columns.
pub fn columns(grid: &Grid, heads: &[String], width: usize) -> Columns {
    let sizes = |(column, head): (usize, &String)| {
        let cells = || grid.rows.iter().map(|row| &row.cells[column]);
        let full = cells().map(|cell| width_of(&cell.text)).fold(width_of(head), usize::max);
        // A state is what one looks for first.
        let is_whole = matches!(grid.heads[column], "STATUS" | "STATE" | "HEALTH")
            || cells().any(|cell| cell.is_number());
        (if is_whole { full } else { full.min(MIN_TEXT_WIDTH.max(width_of(head))) }, full)
    };
    let (mut widths, full): (Vec<usize>, Vec<usize>) = heads.iter().enumerate().map(sizes).unzip();
    let total =
        |widths: &[usize], spacing| widths.iter().map(|w| w + spacing).sum::<usize>().saturating_sub(spacing);
    // The last column, such as the message of an event, takes whatever is left.
    let roomy: Vec<usize> = full[..full.len() - 1].iter().chain(widths.last()).copied().collect();
    let spacing = if total(&roomy, 2) <= width { 2 } else { 1 };
    while total(&widths, spacing) > width {
        widths.pop();
    }
    let mut spare = width - total(&widths, spacing);
    for (given, full) in widths.iter_mut().zip(full) {
        let more = spare.min(full - *given);
        (*given, spare) = (*given + more, spare - more);
    }
    Columns { widths, spacing }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_text_ends_before_a_number_or_after_it() {
        let clipped: Vec<String> = (0..=13).map(|width| clip("in 319.4 ms 日本", width)).collect();
        let expected = ["", "…", "i…", "in…", "in …", "in …", "in …", "in …", "in …", "in 319.4…"];
        assert_eq!(clipped[..10], expected);
        assert_eq!(clip("ms 日本語", 7), "ms 日…");
    }
}
