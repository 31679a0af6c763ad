//! `backup list` and `backup verify`: the state of each backup, by the listing of its packs and by reading them.

use super::{describe_left_out, health};
use crate::tables::{self, human};
use crate::{Context, Outcome};
use backup::{Catalog, Inventory, Repository, Summary, Verified};
use serde_json::json;
use shards::plural;
use transfer::progress_bar;

fn state_of(backup: &Summary, inventory: &Inventory) -> &'static str {
    match () {
        () if inventory.faults(backup).next().is_some() => "damaged",
        () if !backup.left_out.is_empty() => "incomplete",
        () if !inventory.archived(backup).is_empty() => "archived",
        () => "ok",
    }
}

pub fn list(context: &Context, repository: &Repository) -> Outcome {
    let catalog = Catalog::read(repository, None)?;
    let inventory = Inventory::read(repository)?;
    let mut table = tables::table(&[
        "NAME", "TAKEN", "CLUSTER", "PATH", "FILES", "SIZE", "DATA", "UPLOADED", "NUMBER", "STATE",
    ]);
    let mut all = Vec::new();
    for backup in catalog.all() {
        let state = state_of(backup, &inventory);
        let texts = [
            backup.name.clone(),
            tables::iso_time(backup.created_ms),
            backup.cluster.clone(),
            backup.path.clone(),
        ];
        let sizes = [backup.size_bytes, backup.data_bytes, backup.uploaded_bytes].map(human);
        let number = backup.number.map_or("-".into(), |number| number.to_string());
        table.add_row(
            texts.into_iter().chain([backup.files.to_string()]).chain(sizes).chain([number, state.into()]),
        );
        let mut facts = json!(backup);
        facts["state"] = state.into();
        all.push(facts);
    }
    let faults: Vec<String> = catalog.unreadable.iter().map(|(_, fault)| fault.to_string()).collect();
    let page = if all.is_empty() { "There are no backups.\n".into() } else { format!("{table}\n") };
    context.tell_page(json!({ "backups": all, "faults": faults }), &page)?;
    for newest in catalog.series.values().filter_map(|series| series.last()) {
        for file in &newest.left_out {
            context.say(&format!("{}: {}", newest.name, describe_left_out(&newest.path, file)));
        }
    }
    if faults.is_empty() { Ok(()) } else { Err(faults.join("; ")) }
}

pub fn parse_percent(text: &str) -> Outcome<u8> {
    match shards::input::number(shards::input::bare(text).trim_end_matches('%')) {
        Ok(percent @ 0..=100) => Ok(percent as u8),
        _ => Err("give a whole percentage from 0% to 100%".into()),
    }
}

pub fn verify(context: &Context, repository: &Repository, names: &[String], percent: u8) -> Outcome {
    let catalog = Catalog::read(repository, None)?;
    let is_wanted = |name: &String| names.is_empty() || names.contains(name);
    let mut backups = catalog.all();
    backups.retain(|backup| is_wanted(&backup.name));
    let bar = progress_bar(0);
    let Verified { inventory, read_bytes } = backup::verify(repository, &backups, percent, &|done, all| {
        bar.set_length(all);
        bar.set_position(done);
    })?;
    drop(bar);
    health::report(context, repository, &catalog, &inventory, false);
    if catalog.series.is_empty() && catalog.unreadable.is_empty() {
        shards::input::warn(
            "the repository holds no backup: unless it is new or you have pruned all, look for a lifecycle rule",
        );
    }

    let mut results: Vec<Finding> = backups.iter().map(|backup| Finding::of(backup, &inventory)).collect();
    let unreadable = catalog.unreadable.iter().filter(|(name, _)| is_wanted(name));
    results.extend(unreadable.map(|(name, fault)| Finding::unreadable(name, fault.to_string())));
    for name in names {
        if results.iter().all(|result| result.name != name) {
            results.push(Finding::unreadable(name, format!("there is no backup '{name}'")));
        }
    }
    for Finding { name, state, faults, archived, .. } in &results {
        context.say(&format!("{name}: {}", if *state == "ok" { "ok".into() } else { state.to_uppercase() }));
        faults.iter().for_each(|fault| context.say(&format!("  {fault}")));
        if !archived.is_empty() {
            context.say(&format!("  not read, in an archive class: {}", plural(archived.len(), "pack")));
        }
    }
    let part = if percent < 100 { format!(" by {percent}% of the packs") } else { String::new() };
    let sentence = format!("{} verified{part}, {} read.", plural(results.len(), "backup"), human(read_bytes));
    context.tell(json!({ "backups": results, "read_bytes": read_bytes }), &sentence)?;
    let bad: Vec<&String> = results.iter().filter_map(|result| result.faults.first()).collect();
    match bad.first() {
        Some(first) => Err(format!(
            "{} may not restore whole: {first}. Leave the packs in place: a restore gives back what is intact if the \
             backup's manifest is, and the next backup uploads the data again",
            plural(bad.len(), "backup")
        )),
        None if percent == 100 && results.iter().any(|result| !result.ok) => {
            Err("packs in an archive class were not verified: --json lists them".into())
        }
        None => Ok(()),
    }
}

/// What `verify` says of one backup.
#[derive(serde::Serialize)]
struct Finding<'a> {
    name: &'a str,
    ok: bool,
    state: &'static str,
    faults: Vec<String>,
    archived: Vec<String>,
}

impl<'a> Finding<'a> {
    fn of(backup: &'a Summary, inventory: &Inventory) -> Finding<'a> {
        let faults: Vec<String> = inventory.faults(backup).map(String::from).collect();
        let archived = inventory.archived(backup);
        let ok = faults.is_empty() && archived.is_empty();
        Finding { name: &backup.name, ok, state: state_of(backup, inventory), faults, archived }
    }

    fn unreadable(name: &'a str, fault: String) -> Finding<'a> {
        Finding { name, ok: false, state: "damaged", faults: vec![fault], archived: Vec::new() }
    }
}
