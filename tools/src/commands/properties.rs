//! The part of `set-attr` and `get-attr` that deals with properties ([`wire::property`]).

use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
pub use admin::properties::{Change, json, of};
use wire::FileId;
use wire::property::{self, KNOWN, Known, NONE, Property};

/// Completes the complaint about an unknown attribute.
pub fn name_them_too(why: String) -> String {
    let others = [wire::encryption::ENCRYPTION_KEY, wire::attribute::PER_DOMAIN];
    let names: Vec<&str> = KNOWN.iter().map(|known| known.name).chain(others).collect();
    if why.contains(": attributes are ") { format!("{why}; also {}", names.join(", ")) } else { why }
}

/// The lines of a dry run.
pub fn show_changes(
    context: &Context,
    link: &mut MdsLink,
    path: &str,
    file: FileId,
    changes: &[Change],
) -> Outcome {
    for change in changes {
        let Known { name, show, .. } = change.property();
        let now = of(link, file)?.into_iter().find(|property| property.name == *name);
        let now = now.map_or(format!("{name}={NONE}"), |property| line(&property));
        let then = format!("{name}={}", change.value().map_or(NONE.into(), show));
        context.say(&format!(
            "{path}: {now}{}",
            if now == then { String::new() } else { format!(" -> {then}") }
        ));
    }
    Ok(())
}

pub fn line(Property { name, value, inherited }: &Property) -> String {
    let shown = property::known(name).map_or_else(|| value.clone(), |known| (known.show)(value));
    format!("{name}={shown}{}", if *inherited { " (inherited)" } else { "" })
}
