//! `volume usage`: the usage records, printed as they arrive, because a month has millions.

use crate::{Context, Outcome, Paths};
use admin::operations::usage::{Period, Reader, csv, hour_text};
use clap::Args;
use serde_json::json;
use shards::output::printable;
use std::io::Write;

#[derive(Args)]
pub struct Usage {
    #[command(flatten)]
    pub paths: Paths,
    /// A directory or one volume, also a deleted one: on a mount, or its path inside the cluster. [default: the whole
    /// cluster]
    pub path: Option<String>,
    /// The first hour: a day in UTC such as 2026-11-01, a time such as 2026-11-01T09:00+01:00, or a time ago such as 30d.
    /// [default: the start of the month]
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// The first hour that is left out, in the same forms. [default: the next hour]
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
}

pub fn usage(context: &Context, arguments: &Usage) -> Outcome {
    let path = arguments.path.as_deref().unwrap_or("/");
    // No path has such a name, and an empty bill would hide the mistake.
    if path.split('/').any(|name| name == "..") {
        return Err(format!("{path}: specify the path without '..'"));
    }
    let period =
        Period::parse(arguments.from.as_deref(), arguments.to.as_deref()).map_err(|why| why.to_string())?;
    let mut link = context.link()?;
    let mut reader = Reader::new(path, period, None);
    // A refusal comes before any output.
    let mut page = reader.read(&mut link)?;
    let [from, to] = [period.first_hour, period.end_hour].map(hour_text);
    write(&match context.json {
        true => format!(
            r#"{{"path": {}, "from": "{from}", "to": "{to}", "records": ["#,
            printable(&json!(path).to_string())
        ),
        false => csv::head() + csv::LINE_END,
    })?;
    let mut separator = "\n";
    while let Some(records) = page {
        let text = |record| match context.json {
            true => format!("{}{}", std::mem::replace(&mut separator, ",\n"), json!(record)),
            false => csv::line(record) + csv::LINE_END,
        };
        write(&records.iter().map(text).collect::<String>())?;
        page = reader.read(&mut link).map_err(|error| format!("the output is incomplete: {error}"))?;
    }
    write(if context.json { "\n]}\n" } else { "" })
}

fn write(text: &str) -> Outcome {
    let mut output = std::io::stdout().lock();
    let written = output.write_all(text.as_bytes()).and_then(|()| output.flush());
    written.map_err(|error| format!("standard output: {}", shards::text::cause(&error)))
}
