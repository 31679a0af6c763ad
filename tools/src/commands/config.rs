//! `get-config`, `set-config`.

use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use mds::state::config::{ARCHIVE_COPIES, AUDIT_SIZE_MB, USAGE_KEEP_DAYS};
use shards::input::keyword;
use std::collections::BTreeMap;
use wire::ask;
use wire::mds_api::{PREFERRED_SITE, Setting};

const MEANING_OF_PREFERRED_SITE: &str =
    "Of two rooms, this one has the master, and wins a split if it has all chunks.";

/// The cluster's settings.
pub fn settings(link: &mut MdsLink) -> Outcome<Vec<Setting>> {
    Ok(link.ask(ask::GetConfig)?)
}

/// All settings, or those named. `verbose` tells what they mean.
pub fn get_config(context: &Context, keys: &[String], verbose: bool) -> Outcome {
    let mut link = context.link()?;
    let mut settings = settings(&mut link)?;
    let keys: Vec<String> = keys.iter().map(|key| keyword(key)).collect();
    if let Some(unknown) =
        keys.iter().find(|key| *key != PREFERRED_SITE && settings.iter().all(|s| s.key != **key))
    {
        return Err(no_such_setting(unknown, &settings));
    }
    settings.retain(|s| keys.is_empty() || keys.contains(&s.key));
    // Its value is no number, and only a cluster with a witness lists it unasked.
    let preferred = match keys.iter().any(|key| key == PREFERRED_SITE) {
        true => Some(admin::sites::ask(&mut link, false)?),
        false => keys.is_empty().then(|| admin::sites::stat(&mut link)).flatten(),
    };
    let preferred = preferred.map(|sites| sites.preferred.unwrap_or_default());
    if context.json && verbose {
        #[derive(serde::Serialize)]
        #[serde(untagged)]
        enum Row {
            Number(Setting),
            Name { key: &'static str, value: String, meaning: &'static str },
        }
        let name = preferred.map(|value| Row::Name {
            key: PREFERRED_SITE,
            value,
            meaning: MEANING_OF_PREFERRED_SITE,
        });
        return crate::print_json(&Vec::from_iter(settings.into_iter().map(Row::Number).chain(name)));
    }
    if context.json {
        let mut values: BTreeMap<_, _> = settings.into_iter().map(|s| (s.key, s.value.to_string())).collect();
        values.extend(preferred.map(|room| (PREFERRED_SITE.to_string(), room)));
        return crate::print_json(&values);
    }
    if let Some(room) = preferred {
        println!("{PREFERRED_SITE}={}", shards::output::one_line(&room));
        if verbose {
            println!("    {MEANING_OF_PREFERRED_SITE}");
        }
    }
    for s in settings {
        println!("{}={}", s.key, s.value);
        if verbose {
            println!("    {}", s.meaning);
            println!("    {}; {} to {}, default {}", s.unit, s.least, s.most, s.default);
        }
    }
    Ok(())
}

pub fn set_config(context: &Context, assignments: &[String], consent: crate::Consent) -> Outcome {
    let mut link = context.link()?;
    let settings = settings(&mut link)?;
    let mut changes: Vec<(String, String)> = Vec::new();
    for assignment in assignments {
        let change = match assignment.split_once('=') {
            Some((key, room)) if keyword(key) == PREFERRED_SITE => {
                Ok((PREFERRED_SITE.into(), room.trim().into()))
            }
            Some((key, value)) => match settings.iter().find(|s| s.key == keyword(key)) {
                Some(setting) => {
                    crate::typed::setting_value(setting, value).map(|value| (setting.key.clone(), value))
                }
                None => Err(no_such_setting(key, &settings)),
            },
            None => Err(format!("'{assignment}' is not KEY=VALUE, such as mds.repl.max_rate=100")),
        };
        changes.push(change.map_err(|why| format!("{why}. Nothing was changed"))?);
    }
    for (key, value) in &changes {
        question_about(key, value, &settings).map_or(Ok(()), |question| consent.ask(&question))?;
    }
    for (done, (key, value)) in changes.iter().cloned().enumerate() {
        link.ask(ask::SetConfig { key, value }).map_err(|why| match &assignments[..done] {
            [] => why.to_string(),
            set => format!("{why}. These settings were already changed: {}", set.join(" ")),
        })?;
    }
    context.tell_json(changes.into_iter().collect())
}

/// `None` unless the new value loses something.
fn question_about(key: &str, value: &str, settings: &[Setting]) -> Option<String> {
    let loss = match key {
        ARCHIVE_COPIES => "The metadata has less redundancy then",
        AUDIT_SIZE_MB => "Entries that do not fit are deleted",
        USAGE_KEEP_DAYS => "Older usage records are deleted",
        _ => return None,
    };
    let old = settings.iter().find(|setting| setting.key == key)?.value;
    (value.parse::<u64>().ok()? < old).then(|| format!("Lower {key} from {old} to {value}? {loss}."))
}

fn no_such_setting(name: &str, settings: &[Setting]) -> String {
    let nearest = settings.iter().map(|s| (strsim::levenshtein(&s.key, name), &s.key)).min();
    match nearest {
        // With more edits it is hardly a typing error.
        Some((edits, key)) if edits <= name.len() / 2 => {
            format!("there is no setting '{name}'; did you mean '{key}'?")
        }
        _ => format!("there is no setting '{name}'; 'pstorage get-config' lists the settings"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_setting_is_told_its_name() {
        let setting = |key: &str| Setting {
            key: key.into(),
            value: 1,
            default: 1,
            least: 0,
            most: 9,
            unit: "ms".into(),
            meaning: String::new(),
        };
        let settings = [setting("net.encrypt"), setting("mds.wd.offline_tout")];
        assert!(no_such_setting("mds.wd.offline_timeout", &settings).contains("'mds.wd.offline_tout'?"));
        assert!(no_such_setting("colour", &settings).contains("get-config"));
    }
}
