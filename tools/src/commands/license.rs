//! The cluster's licence: `load-license`, `update-license`, `view-license`, `stat-license`. Also the functions of
//! `pstorage-license`, the tool of those who make licences.

use crate::{Context, Outcome};
use clap::Args;
use shards::input::{self, TextFile};
use shards::plural;
use shards::text::{hex, parse_day, parse_size};
use std::path::{Path, PathBuf};
use wire::ask;
use wire::auth::public_key;
use wire::license::{License, SignedLicense, date, size_text};
use wire::mds_api::LicenseInfo;

const DAY_S: u64 = 86_400;

/// Where a license comes from.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub struct Given {
    /// The license as one word.
    #[arg(short = 'p', long = "key", value_name = "KEY")]
    key: Option<String>,
    /// A file with the license; '-' is standard input.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    file: Option<PathBuf>,
}

impl Given {
    fn file(&self) -> Outcome<TextFile> {
        match (&self.key, &self.file) {
            (Some(key), _) => Ok(TextFile::from_text("the given key", key)),
            (None, Some(file)) if file == Path::new("-") => {
                Ok(TextFile::from_reader("standard input", std::io::stdin())?)
            }
            (None, Some(file)) => Ok(TextFile::read_argument(file)?),
            (None, None) => Err("specify a license: -p KEY or -f FILE".into()),
        }
    }
}

/// Gives the cluster a license; with `renew` only a newer one of the same number.
pub fn load(context: &Context, given: &Given, renew: bool) -> Outcome {
    // Damaged licences are refused without asking the cluster.
    let signed = crate::typed::license(&given.file()?)?;
    let (text, license) = (signed.text().into(), signed.license);
    context.link()?.ask(ask::LoadLicense { text, renew })?;
    let status = info(context)?.status;
    if !status.lets_grow() {
        eprintln!("pstorage: the license is {}", status.explained());
    }
    let done = if renew { "updated" } else { "loaded" };
    let sentence = format!("License {} was {done} ({}).", license.key_number, license.limits());
    context.tell(serde_json::json!({ "license": license.key_number, "status": status }), &sentence)
}

fn info(context: &Context) -> Outcome<LicenseInfo> {
    Ok(context.link()?.ask(ask::GetLicense)?)
}

fn days(seconds: u64) -> String {
    match seconds % DAY_S {
        0 => plural(seconds / DAY_S, "day"),
        _ => plural(seconds, "second"),
    }
}

fn print_license(license: &License) {
    let size = |bytes| if bytes == 0 { "none".to_string() } else { size_text(bytes) };
    for (name, value) in [
        ("key number", license.key_number.clone()),
        ("product", license.product.clone()),
        ("owner", license.owner.clone()),
        ("cluster", if license.cluster.is_empty() { "any".into() } else { license.cluster.clone() }),
        ("issued", date(license.issued_s)),
        ("expiration", license.expiration_text()),
        ("graceperiod", days(license.grace_s)),
        ("capacity", license.capacity_text()),
        ("grace capacity", size(license.grace_capacity_bytes)),
    ] {
        println!("  {name:<15} {value}");
    }
}

/// Prints the license.
pub fn view(context: &Context) -> Outcome {
    let info = info(context)?;
    if context.json {
        return crate::print_json(&info);
    }
    match &info.license {
        Some(signed) => {
            println!("License of cluster '{}':", context.cluster()?);
            print_license(&signed.license);
        }
        None => println!(
            "Cluster '{}' has no license and needs none: the software is free, without limits.",
            context.cluster()?
        ),
    }
    Ok(())
}

/// Prints the license's status.
pub fn stat(context: &Context) -> Outcome {
    let info = info(context)?;
    if context.json {
        return crate::print_json(&info);
    }
    println!("Status:     {}", info.status.explained());
    if let Some(signed) = &info.license {
        println!("Expiration: {}", signed.license.expiration_text());
        println!("Capacity:   {}", signed.license.capacity_text());
    }
    println!("Used:       {}", size_text(info.used_bytes));
    Ok(())
}

/// The contents of a new license.
#[derive(Args)]
pub struct Terms {
    /// File with the issuer's secret key.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Number of the license; a renewed one has the same.
    #[arg(long)]
    number: String,
    #[arg(long)]
    owner: String,
    #[arg(long, default_value = "pstorage")]
    product: String,
    /// Name of the cluster it is for. [default: any]
    #[arg(long, default_value = "", hide_default_value = true)]
    cluster: String,
    /// How much data users may store, such as 10T. [default: unlimited]
    #[arg(long, value_parser = |s: &str| parse_size(s, 1), allow_hyphen_values = true)]
    capacity: Option<u64>,
    /// Grace capacity: how far the capacity may be exceeded.
    #[arg(long, value_parser = |s: &str| parse_size(s, 1), allow_hyphen_values = true)]
    grace_capacity: Option<u64>,
    /// Expiration date (UTC), such as 2027-12-31. [default: never]
    #[arg(long, value_name = "DAY", value_parser = |s: &str| parse_day(input::bare(s)))]
    expires: Option<u64>,
    /// Grace period after the expiration date.
    #[arg(long, default_value_t = 14, value_parser = |s: &str| input::duration_in(s, input::DAY, 0..=100_000))]
    grace_days: u64,
    /// Write it there instead of to standard output.
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Makes a maker's key and prints its public half.
pub fn new_key(file: &Path, json: bool) -> Outcome {
    if file.exists() {
        return Err(format!(
            "{} exists: an issuer key is never overwritten. Specify another file",
            file.display()
        ));
    }
    let secret: [u8; 32] = shards::host::random_bytes();
    shards::ring::replace_secret(file, format!("{}\n", hex(&secret)).as_bytes())
        .map_err(shards::text::at(&file))?;
    let public = hex(&public_key(&secret));
    if json {
        return crate::print_json(&serde_json::json!({ "public_key": public }));
    }
    println!("{public}");
    eprintln!(
        "Add the public key above to ETC/license-makers on the hosts of the metadata servers. Keep {} secret.",
        file.display()
    );
    Ok(())
}

/// Issues a license.
pub fn sign(terms: Terms, json: bool) -> Outcome {
    let secret: [u8; 32] = TextFile::read_argument(&terms.key)?.hex_key()?;
    for (option, text) in
        [("--number", &terms.number), ("--owner", &terms.owner), ("--product", &terms.product)]
    {
        if text.trim().is_empty() {
            return Err(format!("{option} must not be empty"));
        }
    }
    let now_s = shards::host::unix_ms() / 1000;
    if terms.expires.is_some_and(|end_s| end_s <= now_s) {
        eprintln!("pstorage-license: --expires is in the past: this license has already expired");
    }
    if !terms.cluster.is_empty() {
        wire::check_cluster_name(&terms.cluster)?;
    }
    let license = License {
        key_number: terms.number,
        product: terms.product,
        owner: terms.owner,
        cluster: terms.cluster,
        capacity_bytes: terms.capacity.unwrap_or(0),
        grace_capacity_bytes: terms.grace_capacity.unwrap_or(0),
        issued_s: now_s,
        expires_s: terms.expires.unwrap_or(0),
        grace_s: terms.grace_days.saturating_mul(DAY_S),
    };
    let signed = license.sign(&secret)?;
    if let Some(file) = &terms.out {
        std::fs::write(file, signed.text()).map_err(shards::text::at(&file))?;
    }
    match &terms.out {
        _ if json => print_signed(&signed)?,
        Some(_) => println!("{}", signed.key()),
        // The signed bytes, which no escaping may change.
        None => std::print!("{}", signed.text()),
    }
    Ok(())
}

fn print_signed(signed: &SignedLicense) -> Outcome {
    crate::print_json(
        &serde_json::json!({ "license": signed.license, "key": signed.key(), "text": signed.text() }),
    )
}

/// Prints the license in a file.
pub fn show(file: &Path, json: bool) -> Outcome {
    let signed = crate::typed::license(&TextFile::read_argument(file)?)?;
    if json {
        return print_signed(&signed);
    }
    println!("{}: the signature is valid.", file.display());
    print_license(&signed.license);
    println!("As one word, for load-license -p:");
    println!("{}", signed.key());
    Ok(())
}
