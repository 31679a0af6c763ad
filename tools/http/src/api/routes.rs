//! What each route does. docs/openapi.json describes them for users, and a test compares the two.

use super::input::{self, ClusterPath, InputError, Query, SnapshotName};
use super::problem::Problem;
use admin::mds_link::MdsLink;
use admin::operations::volumes::VolumeSize;
use admin::operations::{self, clones, listing, resolve, resolve_file, snapshots, volumes};
use admin::properties::{self, Change};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use web::{Answer, Request};
use wire::mds_api::{FileAttr, FileKind, HealthSeverity};
use wire::property::{
    BANDWIDTH_BURST, BANDWIDTH_LIMIT, IOPS_BURST, IOPS_LIMIT, NONE, Property, QUOTA, QUOTA_USED,
};
use wire::rights::Rights;
use wire::{FileId, ROOT, Status};

const DEFAULT_PAGE: u32 = 100;
const MAX_PAGE: u32 = 1000;
/// Each key of the API with its property.
const LIMITS: [(&str, &str); 4] = [
    ("iops_limit", IOPS_LIMIT),
    ("iops_burst", IOPS_BURST),
    ("bandwidth_limit", BANDWIDTH_LIMIT),
    ("bandwidth_burst", BANDWIDTH_BURST),
];
const MAX_PROPERTY_BYTES: u64 = 1 << 60;

/// The HTTP status and the body.
type Reply = Result<(u16, Value), Problem>;

pub struct Route {
    pub method: &'static str,
    pub path: &'static str,
    /// Those of the query.
    pub parameters: &'static [&'static str],
    handle: fn(&mut Call) -> Reply,
}

const fn route(
    method: &'static str,
    path: &'static str,
    parameters: &'static [&'static str],
    handle: fn(&mut Call) -> Reply,
) -> Route {
    Route { method, path, parameters, handle }
}

pub const ROUTES: &[Route] = &[
    route("GET", "/volumes", &["path", "after", "limit"], list_volumes),
    route("POST", "/volumes", &[], create_volume),
    route("GET", "/volume", &["path"], get_volume),
    route("PATCH", "/volume", &["path"], resize_volume),
    route("DELETE", "/volume", &["path"], delete_volume),
    route("POST", "/clones", &[], create_clone),
    route("GET", "/snapshots", &["path"], list_snapshots),
    route("POST", "/snapshots", &[], create_snapshot),
    route("DELETE", "/snapshot", &["path", "name"], delete_snapshot),
    route("POST", "/rollbacks", &[], roll_back),
    route("POST", "/directories", &[], create_directory),
    route("DELETE", "/directory", &["path"], delete_directory),
    route("GET", "/limits", &["path"], get_limits),
    route("PATCH", "/limits", &["path"], set_limits),
    route("GET", "/quota", &["path"], get_quota),
    route("PUT", "/quota", &["path"], set_quota),
    route("DELETE", "/quota", &["path"], delete_quota),
    route("GET", "/usage", &["path"], get_usage),
    route("GET", "/health", &[], get_health),
    route("GET", "/token", &[], get_token),
];

pub struct Call<'a> {
    request: &'a Request,
    query: Query,
    link: MdsLink,
    rights: Rights,
}

impl Call<'_> {
    /// `link` has the `rights` of the request's token.
    pub fn run(route: &Route, request: &Request, link: MdsLink, rights: Rights) -> Result<Answer, Problem> {
        // The master would refuse it too, but not a repetition that finds its work done.
        if rights.read_only && route.method != "GET" {
            return Err(Problem::ReadOnlyToken);
        }
        let query = Query::parse(&request.query, route.parameters)?;
        let (status, body) = (route.handle)(&mut Call { request, query, link, rights })?;
        Ok(Answer::new(status, "application/json", body.to_string().into_bytes()))
    }

    fn path(&self) -> Result<ClusterPath, InputError> {
        self.query.required("path")
    }

    /// Refuses what would copy or change a file that also has a name outside the token's subtree.
    fn check_links(&mut self, path: &str, file: FileId) -> Result<(), Problem> {
        if self.rights.root == ROOT {
            return Ok(());
        }
        match listing::linked_outside(&mut self.link, file)? {
            None => Ok(()),
            Some(below) => Err(Problem::LinkedOutside { path: path.into(), below }),
        }
    }

    /// A regular file that the token may copy or change.
    fn own_file(&mut self, path: &str) -> Result<FileAttr, Problem> {
        let attr = resolve_file(&mut self.link, path)?;
        self.check_links(path, attr.file).map(|()| attr)
    }

    /// What can have snapshots and limits.
    fn file_or_directory(&mut self, path: &str) -> Result<FileAttr, Problem> {
        match resolve(&mut self.link, path)? {
            attr if matches!(attr.kind, FileKind::File | FileKind::Directory) => Ok(attr),
            _ => Err(Problem::NotFileOrDirectory { path: path.into() }),
        }
    }

    fn directory(&mut self, path: &str) -> Result<FileAttr, Problem> {
        match resolve(&mut self.link, path)? {
            attr if attr.kind == FileKind::Directory => Ok(attr),
            _ => Err(Problem::NotDirectory { path: path.into() }),
        }
    }

    fn volume(&mut self, status: u16, path: &str) -> Reply {
        Ok((status, json!(listing::one(&mut self.link, path)?)))
    }

    /// Checks all values before it sets the first. `None` removes a property.
    fn set_properties(&mut self, of: &FileAttr, values: &[(&str, Option<u64>)]) -> Result<(), Problem> {
        let mut changes = Vec::new();
        for (name, value) in values {
            if value.is_some_and(|value| value > MAX_PROPERTY_BYTES) {
                return Err(InputError::Value(format!("{name}: at most {MAX_PROPERTY_BYTES}")).into());
            }
            let typed = value.map_or(NONE.into(), |value| value.to_string());
            changes.extend(Change::parse(name, &typed, of, false).map_err(InputError::Property)?);
        }
        for change in changes {
            change.make(&mut self.link, of.file, false)?;
        }
        Ok(())
    }
}

fn snapshot_json(path: &str, info: &wire::mds_api::SnapshotInfo) -> Value {
    json!(snapshots::Snapshot::new(path, info))
}

fn created(is_new: bool) -> u16 {
    if is_new { 201 } else { 200 }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewVolume {
    path: ClusterPath,
    size_bytes: VolumeSize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewSize {
    size_bytes: VolumeSize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewClone {
    source: ClusterPath,
    path: ClusterPath,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedSnapshot {
    path: ClusterPath,
    name: SnapshotName,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewDirectory {
    path: ClusterPath,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewQuota {
    quota_bytes: u64,
}

fn list_volumes(call: &mut Call) -> Reply {
    let (path, limit) = (call.query.path_or_root()?, call.query.number("limit", 1..=MAX_PAGE)?);
    let after = call.query.get("after").unwrap_or_default();
    let (volumes, next) = listing::page(&mut call.link, &path, after, limit.unwrap_or(DEFAULT_PAGE))?;
    Ok((200, json!({ "volumes": volumes, "next": next })))
}

fn create_volume(call: &mut Call) -> Reply {
    let NewVolume { path, size_bytes } = input::body(call.request)?;
    // An empty file would get the size.
    match resolve_file(&mut call.link, &path) {
        Ok(existing) => call.check_links(&path, existing.file)?,
        Err(error) if error.status().is_none() => return Err(error.into()),
        Err(_) => {}
    }
    let volume = volumes::create(&mut call.link, &path, size_bytes)?;
    call.volume(created(volume.is_new), &path)
}

fn get_volume(call: &mut Call) -> Reply {
    call.volume(200, &call.path()?)
}

fn resize_volume(call: &mut Call) -> Reply {
    let (path, NewSize { size_bytes }) = (call.path()?, input::body(call.request)?);
    call.own_file(&path)?;
    volumes::grow(&mut call.link, &path, size_bytes)?;
    call.volume(200, &path)
}

fn delete_volume(call: &mut Call) -> Reply {
    let path = call.path()?;
    call.own_file(&path)?;
    volumes::delete(&mut call.link, &path)?;
    Ok((200, json!({ "path": *path })))
}

fn create_clone(call: &mut Call) -> Reply {
    let NewClone { source, path } = input::body(call.request)?;
    let original = call.own_file(&source)?;
    if let Some(origin) = snapshots::origin(&mut call.link, original.file)? {
        match call.check_links(&source, origin) {
            // Only the snapshot has it any more.
            Err(Problem::Refused(error)) if error.status() == Some(Status::NotFound) => {}
            checked => checked?,
        }
    }
    let clone = clones::create_or_find(&mut call.link, &original, &path)?;
    call.volume(created(clone.is_new), &path)
}

fn list_snapshots(call: &mut Call) -> Reply {
    let path = call.path()?;
    let file = call.file_or_directory(&path)?.file;
    let all: Vec<Value> = snapshots::list(&mut call.link, file)?
        .iter()
        .map(|snapshot| snapshot_json(&path, snapshot))
        .collect();
    Ok((200, json!({ "snapshots": all })))
}

fn create_snapshot(call: &mut Call) -> Reply {
    let NamedSnapshot { path, name: SnapshotName(name) } = input::body(call.request)?;
    let file = call.file_or_directory(&path)?.file;
    call.check_links(&path, file)?;
    match snapshots::create(&mut call.link, file, &name) {
        Ok(snapshot) => Ok((201, snapshot_json(&path, &snapshot))),
        Err(error) if error.status().is_none() => Err(error.into()),
        // A repetition may also be refused for a quota or a limit that its first try has reached.
        Err(error) => {
            Ok((200, snapshot_json(&path, &snapshots::find(&mut call.link, file, &name).or(Err(error))?)))
        }
    }
}

fn delete_snapshot(call: &mut Call) -> Reply {
    let (path, SnapshotName(name)) = (call.path()?, call.query.required("name")?);
    let attr = call.file_or_directory(&path)?;
    if attr.kind == FileKind::File {
        call.check_links(&path, attr.file)?;
    }
    Ok((200, snapshot_json(&path, &snapshots::delete(&mut call.link, attr.file, &name)?)))
}

fn roll_back(call: &mut Call) -> Reply {
    let NamedSnapshot { path, name: SnapshotName(name) } = input::body(call.request)?;
    let file = call.file_or_directory(&path)?.file;
    call.check_links(&path, file)?;
    Ok((200, snapshot_json(&path, &snapshots::rollback(&mut call.link, file, &name)?)))
}

fn create_directory(call: &mut Call) -> Reply {
    let NewDirectory { path } = input::body(call.request)?;
    let directory = operations::create_directory(&mut call.link, &path)?;
    Ok((created(directory.is_new), json!({ "path": *path })))
}

fn delete_directory(call: &mut Call) -> Reply {
    let path = call.path()?;
    operations::remove(&mut call.link, &path, true)?;
    Ok((200, json!({ "path": *path })))
}

fn number(properties: &[Property], name: &str) -> Option<u64> {
    properties.iter().find(|property| property.name == name)?.value.parse().ok()
}

fn get_limits(call: &mut Call) -> Reply {
    let path = call.path()?;
    let file = call.file_or_directory(&path)?.file;
    let properties = properties::of(&mut call.link, file)?;
    let is_inherited = |name| properties.iter().any(|property| property.name == name && property.inherited);
    let inherited: Vec<&str> =
        LIMITS.iter().filter(|(_, name)| is_inherited(*name)).map(|(key, _)| *key).collect();
    let mut body = json!({ "path": *path, "inherited": inherited });
    LIMITS.iter().for_each(|(key, name)| body[key] = json!(number(&properties, name)));
    Ok((200, body))
}

fn set_limits(call: &mut Call) -> Reply {
    let (path, body) = (call.path()?, input::body::<Map<String, Value>>(call.request)?);
    let mut values = Vec::new();
    for (key, value) in &body {
        let wrong = |why: &str| InputError::Body(format!("'{}' {why}", shards::input::excerpt(key)));
        let (_, name) = LIMITS.iter().find(|(known, _)| known == key).ok_or_else(|| wrong("is unknown"))?;
        values.push((*name, Option::deserialize(value).map_err(|_| wrong("is a whole number, or null"))?));
    }
    let attr = call.file_or_directory(&path)?;
    call.set_properties(&attr, &values)?;
    get_limits(call)
}

fn get_quota(call: &mut Call) -> Reply {
    let path = call.path()?;
    let file = call.directory(&path)?.file;
    let properties = properties::of(&mut call.link, file)?;
    let (quota, used) = (number(&properties, QUOTA), number(&properties, QUOTA_USED));
    Ok((200, json!({ "path": *path, "quota_bytes": quota, "used_bytes": used })))
}

fn set_quota(call: &mut Call) -> Reply {
    let NewQuota { quota_bytes } = input::body(call.request)?;
    change_quota(call, Some(quota_bytes))
}

fn delete_quota(call: &mut Call) -> Reply {
    change_quota(call, None)
}

fn change_quota(call: &mut Call, bytes: Option<u64>) -> Reply {
    let attr = call.directory(&call.path()?)?;
    call.set_properties(&attr, &[(QUOTA, bytes)])?;
    get_quota(call)
}

fn get_usage(call: &mut Call) -> Reply {
    let path = call.query.path_or_root()?;
    let mut body = json!(listing::all(&mut call.link, &path)?.totals);
    body["path"] = json!(*path);
    Ok((200, body))
}

fn get_health(call: &mut Call) -> Reply {
    let health = admin::health::ask(&mut call.link)?;
    let severity = health.worst().map_or("ok", HealthSeverity::name);
    Ok((200, json!({ "status": health.status, "severity": severity, "conditions": health.conditions })))
}

fn get_token(call: &mut Call) -> Reply {
    let Rights { roles, root, read_only } = call.rights;
    let id = input::bearer_token(call.request)?.id.to_string();
    Ok((
        200,
        json!({ "id": id, "role": roles.to_string(), "confined": root != ROOT, "read_only": read_only }),
    ))
}
