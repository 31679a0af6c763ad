//! The routes, and what each does.

use super::call::Call;
use super::input::ClusterPath;
use super::problem::Problem;
use super::replies::{
    AuditPage, Entry, Health, Limits, Quota, Snapshots, Token, Usage, UsageRecordPage, VolumePage,
};
use super::requests::{
    AuditQuery, DeletionQuery, LIMITS, NamedSnapshot, NewClone, NewDirectory, NewLimits, NewQuota, NewSize,
    NewVolume, PageQuery, PathQuery, RecordsQuery, SnapshotDeletionQuery, SubtreeQuery,
};
use super::route::{JsonOrCsv, NoBody, Route};
use admin::operations::listing::{self, Volume};
use admin::operations::snapshots::{self, Snapshot};
use admin::operations::usage::csv;
use admin::operations::{self, Created, clones, resolve_file, volumes};
use admin::properties;
use std::sync::LazyLock;
use wire::mds_api::FileKind;
use wire::property::{
    self, BANDWIDTH_BURST, BANDWIDTH_LIMIT, IOPS_BURST, IOPS_LIMIT, Property, QUOTA, QUOTA_USED,
};
use wire::rights::Rights;
use wire::{ROOT, Status};

type Reply<T> = Result<T, Problem>;

/// A CSV is whole or refused, because a program would not notice that it lacks a page. It is held in memory.
const MAX_CSV_BYTES: usize = 16 << 20;

pub static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    vec![
        Route::new("GET", "/volumes", list_volumes)
            .named("volumes", "listVolumes")
            .summary("Lists the volumes below a directory"),
        Route::creation("/volumes", create_volume, "A volume of this size exists there.")
            .named("volumes", "createVolume")
            .summary("Creates a thin volume"),
        Route::new("GET", "/volume", get_volume).named("volumes", "getVolume").summary("Shows a volume"),
        Route::new("PATCH", "/volume", resize_volume)
            .named("volumes", "resizeVolume")
            .summary("Grows a volume, also while it is attached"),
        Route::new("DELETE", "/volume", delete_volume)
            .named("volumes", "deleteVolume")
            .summary("Deletes a volume")
            .note("Refused while it is attached or open, or has snapshots. The trash keeps it, by default for a day."),
        Route::creation("/clones", create_clone, "A clone of this source exists there.")
            .named("volumes", "createClone")
            .summary("Clones a volume or a snapshot of one"),
        Route::new("GET", "/snapshots", list_snapshots)
            .named("snapshots", "listSnapshots")
            .summary("Lists the snapshots of a volume or directory"),
        Route::creation("/snapshots", create_snapshot, "A snapshot of this name exists, and stays as it is.")
            .named("snapshots", "createSnapshot")
            .summary("Takes a snapshot of a volume, or of a directory at one moment"),
        Route::new("DELETE", "/snapshot", delete_snapshot)
            .named("snapshots", "deleteSnapshot")
            .summary("Deletes a snapshot")
            .note("The trash keeps the volumes in it, by default for a day."),
        Route::new("POST", "/rollbacks", roll_back)
            .named("snapshots", "rollBack")
            .summary("Returns a volume or directory to a snapshot")
            .note("What was written since is lost. Refused while a guest uses it."),
        Route::creation("/directories", create_directory, "It exists.")
            .named("directories", "createDirectory")
            .summary("Creates a directory"),
        Route::new("DELETE", "/directory", delete_directory)
            .named("directories", "deleteDirectory")
            .summary("Deletes an empty directory"),
        Route::new("GET", "/limits", get_limits)
            .named("limits", "getLimits")
            .summary("Shows the limits of a volume or directory"),
        Route::new("PATCH", "/limits", set_limits)
            .named("limits", "setLimits")
            .summary("Changes the limits of a volume, or of each volume below a directory")
            .note("Not for a confined token."),
        Route::new("GET", "/quota", get_quota)
            .named("limits", "getQuota")
            .summary("Shows the quota of a directory"),
        Route::new("PUT", "/quota", set_quota)
            .named("limits", "setQuota")
            .summary("Sets the quota of a directory")
            .note("Not for a confined token."),
        Route::new("DELETE", "/quota", delete_quota)
            .named("limits", "deleteQuota")
            .summary("Removes the quota of a directory")
            .note("Not for a confined token."),
        Route::new("GET", "/usage", get_usage)
            .named("status", "getUsage")
            .summary("Sums up the volumes below a directory"),
        Route::table("/usage-records", list_usage_records)
            .named("status", "listUsageRecords")
            .summary("Lists the space, requests and stalls of each volume in each hour")
            .note("JSON comes in pages. CSV has the whole period, and is refused above 16 MiB."),
        Route::new("GET", "/audit", list_audit_entries)
            .named("status", "listAuditEntries")
            .summary("Lists who has changed what at and below a path")
            .note("A confined token sees the changes in its directory, and no authors but its own."),
        Route::new("GET", "/health", get_health)
            .named("status", "getHealth")
            .summary("Shows the health of the cluster")
            .note("Needs the role admin, mds or cs."),
        Route::new("GET", "/token", get_token)
            .named("status", "getToken")
            .summary("Shows what the token may do"),
    ]
});

fn list_volumes(
    call: &mut Call,
    PageQuery { path, after, limit }: PageQuery,
    _: NoBody,
) -> Reply<VolumePage> {
    let (volumes, next) = listing::page(&mut call.link, &path, &after, limit)?;
    Ok(VolumePage { volumes, next })
}

fn create_volume(
    call: &mut Call,
    _: (),
    NewVolume { path, size_bytes }: NewVolume,
) -> Reply<Created<Volume>> {
    // An empty file would get the size.
    match resolve_file(&mut call.link, &path) {
        Ok(existing) => call.check_links(&path, existing.file)?,
        Err(error) if error.status().is_none() => return Err(error.into()),
        Err(_) => {}
    }
    let is_new = volumes::create(&mut call.link, &path, size_bytes.bytes())?.is_new;
    Ok(Created { value: listing::one(&mut call.link, &path)?, is_new })
}

fn get_volume(call: &mut Call, PathQuery { path }: PathQuery, _: NoBody) -> Reply<Volume> {
    Ok(listing::one(&mut call.link, &path)?)
}

fn resize_volume(call: &mut Call, PathQuery { path }: PathQuery, new: NewSize) -> Reply<Volume> {
    call.own_file(&path)?;
    volumes::grow(&mut call.link, &path, new.size_bytes)?;
    Ok(listing::one(&mut call.link, &path)?)
}

fn delete_volume(call: &mut Call, DeletionQuery { path, erase }: DeletionQuery, _: NoBody) -> Reply<Entry> {
    call.own_file(&path)?;
    let volume = volumes::delete(&mut call.link, &path)?;
    if erase {
        volumes::erase(&mut call.link, &volume)?;
    }
    Ok(Entry { path: path.to_string() })
}

fn create_clone(call: &mut Call, _: (), NewClone { source, path }: NewClone) -> Reply<Created<Volume>> {
    let original = call.own_file(&source)?;
    if let Some(origin) = snapshots::origin(&mut call.link, original.file)? {
        match call.check_links(&source, origin) {
            // Only the snapshot has it any more.
            Err(Problem::Refused(error)) if error.status() == Some(Status::NotFound) => {}
            checked => checked?,
        }
    }
    let create = || clones::create_or_find(&mut call.link, &original, &path);
    let is_new = admin::absent_writer::retry(create, admin::Error::status, |_| ())?.is_new;
    Ok(Created { value: listing::one(&mut call.link, &path)?, is_new })
}

fn list_snapshots(call: &mut Call, PathQuery { path }: PathQuery, _: NoBody) -> Reply<Snapshots> {
    let file = call.file_or_directory(&path)?.file;
    let all = snapshots::list(&mut call.link, file)?;
    Ok(Snapshots { snapshots: all.iter().map(|info| Snapshot::new(&path, info)).collect() })
}

fn create_snapshot(
    call: &mut Call,
    _: (),
    NamedSnapshot { path, name }: NamedSnapshot,
) -> Reply<Created<Snapshot>> {
    let file = call.file_or_directory(&path)?.file;
    call.check_links(&path, file)?;
    let create = || snapshots::create(&mut call.link, file, &name.0);
    let (info, is_new) = match admin::absent_writer::retry(create, admin::Error::status, |_| ()) {
        Ok(info) => (info, true),
        Err(error) if error.status().is_none() => return Err(error.into()),
        // A repetition may also be refused for a quota or a limit that its first try has reached.
        Err(error) => (snapshots::find(&mut call.link, file, &name.0).or(Err(error))?, false),
    };
    Ok(Created { value: Snapshot::new(&path, &info), is_new })
}

fn delete_snapshot(
    call: &mut Call,
    SnapshotDeletionQuery { path, name, erase }: SnapshotDeletionQuery,
    _: NoBody,
) -> Reply<Snapshot> {
    let attr = call.file_or_directory(&path)?;
    if attr.kind == FileKind::File {
        call.check_links(&path, attr.file)?;
    }
    Ok(Snapshot::new(&path, &snapshots::delete(&mut call.link, attr.file, &name.0, erase)?))
}

fn roll_back(call: &mut Call, _: (), NamedSnapshot { path, name }: NamedSnapshot) -> Reply<Snapshot> {
    let file = call.file_or_directory(&path)?.file;
    call.check_links(&path, file)?;
    Ok(Snapshot::new(&path, &snapshots::rollback(&mut call.link, file, &name.0)?))
}

fn create_directory(call: &mut Call, _: (), NewDirectory { path }: NewDirectory) -> Reply<Created<Entry>> {
    let is_new = operations::create_directory(&mut call.link, &path)?.is_new;
    Ok(Created { value: Entry { path: path.to_string() }, is_new })
}

fn delete_directory(call: &mut Call, PathQuery { path }: PathQuery, _: NoBody) -> Reply<Entry> {
    operations::remove(&mut call.link, &path, true)?;
    Ok(Entry { path: path.to_string() })
}

fn number(properties: &[Property], name: &str) -> Option<u64> {
    properties.iter().find(|property| property.name == name)?.value.parse().ok()
}

fn get_limits(call: &mut Call, PathQuery { path }: PathQuery, _: NoBody) -> Reply<Limits> {
    let file = call.file_or_directory(&path)?.file;
    let all = properties::of(&mut call.link, file)?;
    let is_inherited = |name| all.iter().any(|property| property.name == name && property.inherited);
    Ok(Limits {
        path: path.to_string(),
        iops_limit: number(&all, IOPS_LIMIT),
        iops_burst: number(&all, IOPS_BURST),
        bandwidth_limit: number(&all, BANDWIDTH_LIMIT),
        bandwidth_burst: number(&all, BANDWIDTH_BURST),
        iops_limit_per_gb: number(&all, property::IOPS_LIMIT_PER_GB),
        bandwidth_limit_per_gb: number(&all, property::BANDWIDTH_LIMIT_PER_GB),
        iops_burst_limit: number(&all, property::IOPS_BURST_LIMIT),
        bandwidth_burst_limit: number(&all, property::BANDWIDTH_BURST_LIMIT),
        total_iops_limit: number(&all, property::TOTAL_IOPS_LIMIT),
        total_bandwidth_limit: number(&all, property::TOTAL_BANDWIDTH_LIMIT),
        inherited: LIMITS
            .iter()
            .filter(|limit| is_inherited(limit.property))
            .map(|limit| limit.key)
            .collect(),
    })
}

fn set_limits(call: &mut Call, query: PathQuery, NewLimits(values): NewLimits) -> Reply<Limits> {
    let attr = call.file_or_directory(&query.path)?;
    call.set_properties(&attr, &values)?;
    get_limits(call, query, NoBody)
}

fn get_quota(call: &mut Call, PathQuery { path }: PathQuery, _: NoBody) -> Reply<Quota> {
    let file = call.directory(&path)?.file;
    let all = properties::of(&mut call.link, file)?;
    Ok(Quota {
        path: path.to_string(),
        quota_bytes: number(&all, QUOTA),
        used_bytes: number(&all, QUOTA_USED),
    })
}

fn set_quota(call: &mut Call, PathQuery { path }: PathQuery, new: NewQuota) -> Reply<Quota> {
    change_quota(call, path, Some(new.quota_bytes))
}

fn delete_quota(call: &mut Call, PathQuery { path }: PathQuery, _: NoBody) -> Reply<Quota> {
    change_quota(call, path, None)
}

fn change_quota(call: &mut Call, path: ClusterPath, bytes: Option<u64>) -> Reply<Quota> {
    let attr = call.directory(&path)?;
    call.set_properties(&attr, &[(QUOTA, bytes)])?;
    get_quota(call, PathQuery { path }, NoBody)
}

fn get_usage(call: &mut Call, SubtreeQuery { path }: SubtreeQuery, _: NoBody) -> Reply<Usage> {
    Ok(Usage { path: path.to_string(), totals: listing::all(&mut call.link, &path)?.totals })
}

fn list_usage_records(call: &mut Call, query: RecordsQuery, _: NoBody) -> Reply<JsonOrCsv<UsageRecordPage>> {
    let mut reader = query.reader()?;
    if !query.wants_csv() {
        let (records, next) = reader.page(&mut call.link, query.limit as usize)?;
        return Ok(JsonOrCsv::Json(UsageRecordPage { records, next: next.map(|next| next.to_string()) }));
    }
    let mut text = csv::head() + csv::LINE_END;
    while let Some(records) = reader.read(&mut call.link)? {
        text.extend(records.iter().map(|record| csv::line(record) + csv::LINE_END));
        if text.len() > MAX_CSV_BYTES {
            return Err(Problem::CsvTooLarge { max_bytes: MAX_CSV_BYTES });
        }
    }
    Ok(JsonOrCsv::Csv(text))
}

fn list_audit_entries(call: &mut Call, query: AuditQuery, _: NoBody) -> Reply<AuditPage> {
    let first = query.after.unwrap_or(u64::MAX);
    let (entries, next) = admin::audit::backwards(&mut call.link, &query.path, first, query.limit as usize)?;
    Ok(AuditPage { entries, next: next.map(|next| next.to_string()) })
}

fn get_health(call: &mut Call, _: (), _: NoBody) -> Reply<Health> {
    Ok(call.link.ask(wire::ask::GetHealth)?.into())
}

fn get_token(call: &mut Call, _: (), _: NoBody) -> Reply<Token> {
    let Rights { roles, root, read_only } = call.rights;
    Ok(Token { id: call.token.to_string(), role: roles.to_string(), confined: root != ROOT, read_only })
}
