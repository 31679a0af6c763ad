//! Flame graphs: which functions take the CPU time, and who calls them. Colours show the layers.

use crate::layers::{self, Function, LAYERS};
use inferno::flamegraph::{self, Options, color::PaletteMap};
use std::collections::BTreeMap;

/// Functions with a smaller share, in percent, are left out.
const MIN_PERCENT: f64 = 0.5;

/// An SVG file that shows samples, callers below.
pub fn file(heading: &str, mut stacks: Vec<Vec<Function>>) -> Result<String, String> {
    stacks.iter_mut().for_each(|stack| stack.retain(|(_, name)| *name != "[unknown]"));
    let mut colours = PaletteMap::default();
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for stack in stacks.iter().filter(|stack| !stack.is_empty()) {
        // A semicolon separates the functions of a folded stack, and also occurs in Rust's array types.
        let names: Vec<String> = stack.iter().map(|(_, name)| name.replace(';', ",")).collect();
        for (depth, name) in names.iter().enumerate() {
            colours.insert(name, perf::svg::colour(layers::layer(&stack[..=depth])).parse().map(pale)?);
        }
        *counts.entry(names.join(";")).or_default() += 1;
    }
    let folded: Vec<String> = counts.iter().map(|(stack, count)| format!("{stack} {count}")).collect();
    let mut options = Options::default();
    options.title = heading.into();
    options.subtitle = Some(format!("one colour for each of {} layers", LAYERS.len()));
    options.min_width = MIN_PERCENT;
    options.palette_map = Some(&mut colours);
    let mut svg = Vec::new();
    flamegraph::from_lines(&mut options, folded.iter().map(String::as_str), &mut svg)
        .map_err(|e| format!("{heading}: {e}"))?;
    String::from_utf8(svg).map_err(|e| e.to_string())
}

/// A lighter shade, on which black names can be read.
fn pale(colour: flamegraph::color::BackgroundColor) -> flamegraph::color::Color {
    let flamegraph::color::BackgroundColor::Flat(colour) = colour else {
        unreachable!("layers have colours as #rrggbb")
    };
    let lighter = |part: u8| part + (u8::MAX - part) / 5 * 2;
    flamegraph::color::Color { r: lighter(colour.r), g: lighter(colour.g), b: lighter(colour.b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_with_the_same_callers_are_one_flame() {
        let [main, read, write, rare] = ["main", "read", "write", "rare"].map(|name| (false, name));
        let usual = [vec![main], vec![main, read], vec![main, write], vec![main, write], vec![read]];
        let mut stacks: Vec<_> = usual.iter().cycle().take(500).cloned().collect();
        stacks[0] = vec![main, rare];
        let file = file("cs", stacks).unwrap();
        let flames = |title: &str| file.matches(&format!("<title>{title}")).count();
        assert_eq!(flames("main (400 samples, 80.00%)"), 1, "{file}");
        assert_eq!(flames("write (200 samples, 40.00%)"), 1, "{file}");
        assert_eq!(flames("read (100 samples, 20.00%)"), 2, "one for each caller: {file}");
        assert_eq!(flames("rare"), 0, "{file}");
    }
}
