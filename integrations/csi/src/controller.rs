//! The controller service: creates and deletes volumes and snapshots, and decides which nodes may use a volume.

use crate::catalog::Collection::{self, Snapshots, Volumes};
use crate::catalog::{Attachment, Catalog, Item, Kind, Record, id_of, is_id};
use crate::driver::{CallGuard, InProgress};
use crate::keys::Keys;
use crate::messages::*;
use crate::request::{self, Access, missing, required};
use crate::{Outcome, at, cluster, filesystem};
use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::PermissionsExt;
use std::time::{SystemTime, UNIX_EPOCH};
use tonic::Status;

pub const CAPABILITIES: &[i32] = &[
    1,  // CREATE_DELETE_VOLUME
    2,  // PUBLISH_UNPUBLISH_VOLUME
    3,  // LIST_VOLUMES
    4,  // GET_CAPACITY
    5,  // CREATE_DELETE_SNAPSHOT
    6,  // LIST_SNAPSHOTS
    7,  // CLONE_VOLUME
    9,  // EXPAND_VOLUME
    10, // LIST_VOLUMES_PUBLISHED_NODES
    12, // GET_VOLUME
    13, // SINGLE_NODE_MULTI_WRITER
    14, // MODIFY_VOLUME
];

/// A page's token is this and the last id of the page before, so that deletions between pages hide nothing.
const AFTER: &str = "after:";

/// With the id of a volume that is being created, this names a user of lent keys.
pub const KEY_USER: &str = "controller-";

pub struct Controller {
    catalog: Catalog,
    calls: InProgress,
}

impl Controller {
    pub fn new(catalog: Catalog) -> Controller {
        Controller { catalog, calls: InProgress::default() }
    }

    /// Excludes other calls for this item: in this process, and in a controller that is being replaced.
    fn lock(&self, collection: Collection, id: &str) -> Outcome<(CallGuard<'_>, File)> {
        Ok((self.calls.begin(&format!("{collection:?}/{id}"))?, self.catalog.lock(id)?))
    }

    pub fn create_volume(&self, request: CreateVolumeRequest) -> Outcome<VolumeEntry> {
        let id = id_of(required("name", &request.name)?);
        let accesses = Access::all_of(&request.volume_capabilities)?;
        let mut parameters = request.parameters;
        let key = parameters.remove(request::KEY_PARAMETER);
        let mut parameters = request::attributes(parameters)?;
        parameters.extend(request::attributes(request.mutable_parameters)?);
        let range = request.capacity_range.unwrap_or_default();
        let source = request.volume_content_source.map(source_of).transpose()?;
        let check = |kind| accesses.iter().try_for_each(|access| access.check(kind));

        let _lock = self.lock(Volumes, &id)?;
        if let Some(volume) = self.catalog.find(Volumes, &id)? {
            let had = &volume.record;
            let is_same = request::is_within(&range, had.capacity_bytes)
                && check(had.kind).is_ok()
                && (had.key == key || key.is_none() && source.is_some())
                && (&had.parameters, &had.source) == (&parameters, &source);
            return match is_same {
                true => Ok(VolumeEntry { volume: Some(describe_volume(&volume)), status: None }),
                false => Err(Status::already_exists(format!("{id} exists, and is different: {had:?}"))),
            };
        }
        let origin = source.as_ref().map(|(collection, id)| self.catalog.get(*collection, id)).transpose()?;
        let (kind, min_bytes) = match &origin {
            Some(origin) => (origin.record.kind, origin.record.capacity_bytes),
            None if accesses.iter().any(Access::needs_directory) => (Kind::Directory, 0),
            None => (Kind::Image, accesses.iter().map(Access::min_bytes).max().unwrap_or(0)),
        };
        check(kind).map_err(Status::invalid_argument)?;
        let capacity_bytes = request::size(&range, min_bytes)?;
        let old_key = origin.as_ref().and_then(|origin| origin.record.key.clone());
        let key = key.or(old_key.clone());
        let keys = Keys::of(&self.catalog.place()?.0);
        let user = format!("{KEY_USER}{id}");
        let is_wanted = |name: &str| [&key, &old_key].iter().any(|key| key.as_deref() == Some(name));
        let requested_bytes =
            Some(if range.required_bytes > 0 { range.required_bytes } else { capacity_bytes });
        let record = Record {
            kind,
            capacity_bytes,
            requested_bytes,
            parameters,
            key: key.clone(),
            source,
            created_ms: now_ms(),
        };
        let volume = self.catalog.create(Volumes, &id, record, |draft| {
            let filled = keys
                .lend(&user, &request.secrets, is_wanted)
                .and_then(|()| fill(draft, origin.as_ref(), &accesses));
            filled.and(keys.take_back(&user))
        })?;
        Ok(VolumeEntry { volume: Some(describe_volume(&volume)), status: None })
    }

    pub fn delete_volume(&self, request: ById) -> Outcome<Empty> {
        self.delete(Volumes, required("volume_id", &request.id)?)
    }

    pub fn delete_snapshot(&self, request: ById) -> Outcome<Empty> {
        self.delete(Snapshots, required("snapshot_id", &request.id)?)
    }

    fn delete(&self, collection: Collection, id: &str) -> Outcome<Empty> {
        let _lock = self.lock(collection, id)?;
        if let Some(item) = self.catalog.find(collection, id)? {
            if let Some(attachment) = item.attachments()?.first() {
                return Err(in_use(&item, attachment));
            }
            cluster::prepare_deletion(item.path())?;
            cluster::keep_in_trash(&item)?;
        }
        self.catalog.delete(collection, id).map(|()| Empty {})
    }

    pub fn publish(&self, request: ControllerPublishRequest) -> Outcome<Empty> {
        let (id, node) = (required("volume_id", &request.volume_id)?, required("node_id", &request.node_id)?);
        let access = Access::of(request.volume_capability.as_ref())?;
        if request.readonly {
            return Err(Status::invalid_argument(
                "readonly is not supported here: use a read-only access mode",
            ));
        }
        let _lock = self.lock(Volumes, id)?;
        let volume = self.catalog.get(Volumes, id)?;
        if !self.catalog.has_node(node)? {
            return Err(Status::not_found(format!("the driver has never run on node {node}")));
        }
        access.check(volume.record.kind).map_err(Status::invalid_argument)?;
        for attachment in volume.attachments()? {
            if attachment.node != node {
                if !(access.is_multi_node() && attachment.access.is_multi_node()) {
                    return Err(in_use(&volume, &attachment));
                }
            } else if attachment.is_detaching {
                detach(&volume, attachment)?;
            } else if attachment.access == access {
                return Ok(Empty {});
            } else {
                return Err(Status::already_exists(format!(
                    "{id} is attached to {node} with another capability"
                )));
            }
        }
        volume.check_unstaged_elsewhere(node)?;
        let token = RandomState::new().hash_one(SystemTime::now());
        volume.save_attachment(&Attachment { node: node.into(), access, token, is_detaching: false })?;
        Ok(Empty {})
    }

    pub fn unpublish(&self, request: ControllerUnpublishRequest) -> Outcome<Empty> {
        let id = required("volume_id", &request.volume_id)?;
        let _lock = self.lock(Volumes, id)?;
        let Some(volume) = self.catalog.find(Volumes, id)? else { return Ok(Empty {}) };
        for attachment in volume.attachments()? {
            if request.node_id.is_empty() || attachment.node == request.node_id {
                detach(&volume, attachment)?;
            }
        }
        Ok(Empty {})
    }

    pub fn validate(&self, request: ValidateRequest) -> Outcome<ValidateResponse> {
        let id = required("volume_id", &request.volume_id)?;
        let accesses = Access::all_of(&request.volume_capabilities)?;
        let kind = self.catalog.get(Volumes, id)?.record.kind;
        let confirmed = Some(Confirmed { volume_capabilities: request.volume_capabilities });
        Ok(match accesses.iter().try_for_each(|access| access.check(kind)) {
            Ok(()) => ValidateResponse { confirmed, message: String::new() },
            Err(message) => ValidateResponse { confirmed: None, message },
        })
    }

    pub fn get_volume(&self, request: ById) -> Outcome<VolumeEntry> {
        with_status(&self.catalog.get(Volumes, required("volume_id", &request.id)?)?)
    }

    pub fn list_volumes(&self, request: ListRequest) -> Outcome<VolumeList> {
        let (entries, next_token) = self.page(Volumes, &request, |volume| with_status(volume).map(Some))?;
        Ok(VolumeList { entries, next_token })
    }

    pub fn list_snapshots(&self, request: ListRequest) -> Outcome<SnapshotList> {
        let (entries, next_token) = self.page(Snapshots, &request, |snapshot| {
            let is_wanted = request.source_volume_id.is_empty() || is_of(snapshot, &request.source_volume_id);
            Ok(is_wanted.then(|| describe_snapshot(snapshot)))
        })?;
        Ok(SnapshotList { entries, next_token })
    }

    fn page<T>(
        &self,
        collection: Collection,
        request: &ListRequest,
        describe: impl Fn(&Item) -> Outcome<Option<T>>,
    ) -> Outcome<(Vec<T>, String)> {
        let max_entries = usize::try_from(request.max_entries)
            .map_err(|_| Status::invalid_argument("max_entries must not be negative"))?;
        let after = match request.starting_token.strip_prefix(AFTER) {
            Some(id) if is_id(id) => id,
            _ if request.starting_token.is_empty() => "",
            _ => return Err(Status::aborted("starting_token is not a token of this driver")),
        };
        let ids = match request.snapshot_id.is_empty() {
            true => self.catalog.ids(collection)?,
            false => vec![request.snapshot_id.clone()],
        };
        let (mut entries, mut last) = (Vec::new(), after);
        for id in ids.iter().filter(|id| id.as_str() > after) {
            let Some(item) = self.catalog.find(collection, id)? else { continue };
            let Some(entry) = describe(&item)? else { continue };
            if max_entries > 0 && entries.len() == max_entries {
                return Ok((entries, format!("{AFTER}{last}")));
            }
            entries.push(entry);
            last = id;
        }
        Ok((entries, String::new()))
    }

    pub fn capacity(&self) -> Outcome<Capacity> {
        Ok(Capacity { bytes: self.catalog.available_bytes()? })
    }

    pub fn modify(&self, request: ModifyRequest) -> Outcome<Empty> {
        let id = required("volume_id", &request.volume_id)?;
        let attributes = request::attributes(request.mutable_parameters)?;
        let _lock = self.lock(Volumes, id)?;
        cluster::set_attributes(&self.catalog.get(Volumes, id)?, &attributes).map(|()| Empty {})
    }

    pub fn expand(&self, request: ControllerExpandRequest) -> Outcome<ControllerExpandResponse> {
        let id = required("volume_id", &request.volume_id)?;
        let range = request.capacity_range.ok_or_else(|| missing("capacity_range"))?;
        let _lock = self.lock(Volumes, id)?;
        let mut volume = self.catalog.get(Volumes, id)?;
        let kind = volume.record.kind;
        if let Some(capability) = &request.volume_capability {
            Access::of(Some(capability))?.check(kind).map_err(Status::invalid_argument)?;
        }
        let capacity_bytes = request::size(&range, volume.record.capacity_bytes)?;
        volume.record.requested_bytes = Some(range.required_bytes.max(volume.record.claim_bytes()));
        volume.record.capacity_bytes = capacity_bytes;
        // The quota comes first: if it is refused, the volume must keep its size.
        if kind == Kind::Directory {
            cluster::set_quota(&volume)?;
        }
        volume.save()?;
        Ok(ControllerExpandResponse { capacity_bytes, node_expansion_required: kind == Kind::Image })
    }

    pub fn create_snapshot(&self, request: CreateSnapshotRequest) -> Outcome<SnapshotEntry> {
        let id = id_of(required("name", &request.name)?);
        let volume_id = required("source_volume_id", &request.source_volume_id)?;
        if let Some(name) = request::own(request.parameters).keys().next() {
            return Err(Status::invalid_argument(format!("unknown parameter '{name}': snapshots have none")));
        }
        let _lock = self.lock(Snapshots, &id)?;
        if let Some(snapshot) = self.catalog.find(Snapshots, &id)? {
            return match is_of(&snapshot, volume_id) {
                true => Ok(describe_snapshot(&snapshot)),
                false => Err(Status::already_exists(format!("{id} is a snapshot of another volume"))),
            };
        }
        let volume = self.catalog.get(Volumes, volume_id)?;
        let source = Some((Volumes, volume_id.into()));
        let record = Record { source, created_ms: now_ms(), ..volume.record.clone() };
        let snapshot = self.catalog.create(Snapshots, &id, record, |draft| cluster::clone(&volume, draft))?;
        Ok(describe_snapshot(&snapshot))
    }
}

/// Creates the data of a new volume.
fn fill(draft: &Item, origin: Option<&Item>, accesses: &[Access]) -> Outcome {
    let data = draft.data();
    let encrypt = |dir| {
        draft.record.key.iter().try_for_each(|key| draft.sync().and_then(|()| cluster::set_key(dir, key)))
    };
    match (origin, draft.record.kind) {
        (Some(origin), _) => cluster::clone(origin, draft)?,
        (None, Kind::Image) => {
            encrypt(draft.path())?;
            File::create_new(&data).map_err(at(&data))?;
        }
        (None, Kind::Directory) => {
            // Pods run as any user. The directories above keep the nodes' users out.
            fs::create_dir(&data)
                .and_then(|()| fs::set_permissions(&data, Permissions::from_mode(0o777)))
                .map_err(at(&data))?;
            // The key is on the directory itself, so that its clones have it too.
            encrypt(&data)?;
        }
    }
    draft.sync()?;
    cluster::set_attributes(draft, &draft.record.parameters)?;
    if draft.record.kind == Kind::Directory {
        return cluster::set_quota(draft);
    }
    let image = File::options().write(true).open(&data).map_err(at(&data))?;
    filesystem::extend(&image, draft.record.capacity_bytes).map_err(at(&data))?;
    if origin.is_none() {
        cluster::declare_volume(draft)?;
    }
    if origin.is_some() && accesses.iter().all(|access| access.is_read_only() && access.fs_type.is_some()) {
        filesystem::replay_journal(&data)?;
    }
    Ok(())
}

/// Takes a volume from a node, which may be dead or cut off.
///
/// A node opens the image first, and then checks its attachment. So either it sees `is_detaching`, or it holds a lease
/// that is revoked here. No other node gets the volume before that, and a repeated call finds no attachment, and so can't
/// revoke the leases of the next node.
fn detach(volume: &Item, attachment: Attachment) -> Outcome {
    // Other nodes may be using a shared volume. There, each file's own lease keeps two writers apart.
    if !attachment.access.is_multi_node()
        || attachment.access.needs_handover() && volume.attachments()?.len() == 1
    {
        volume.save_attachment(&Attachment { is_detaching: true, ..attachment.clone() })?;
        cluster::revoke(volume)?;
    }
    volume.remove_attachment(&attachment.node)
}

fn in_use(volume: &Item, attachment: &Attachment) -> Status {
    Status::failed_precondition(format!("{} is attached to node {}", volume.id, attachment.node))
}

fn source_of(source: ContentSource) -> Outcome<(Collection, String)> {
    match (source.snapshot, source.volume) {
        (Some(snapshot), None) => Ok((Snapshots, required("snapshot_id", &snapshot.id)?.into())),
        (None, Some(volume)) => Ok((Volumes, required("volume_id", &volume.id)?.into())),
        _ => Err(Status::invalid_argument("the content source must be either a snapshot or a volume")),
    }
}

fn is_of(snapshot: &Item, volume_id: &str) -> bool {
    snapshot.record.source.as_ref().is_some_and(|(_, id)| id == volume_id)
}

fn describe_volume(volume: &Item) -> Volume {
    let content_source = volume.record.source.clone().map(|(collection, id)| match collection {
        Snapshots => ContentSource { snapshot: Some(ById { id }), volume: None },
        Volumes => ContentSource { snapshot: None, volume: Some(ById { id }) },
    });
    Volume { capacity_bytes: volume.record.capacity_bytes, volume_id: volume.id.clone(), content_source }
}

fn with_status(volume: &Item) -> Outcome<VolumeEntry> {
    let published_node_ids = volume.attachments()?.into_iter().map(|attachment| attachment.node).collect();
    Ok(VolumeEntry {
        volume: Some(describe_volume(volume)),
        status: Some(VolumeStatus { published_node_ids }),
    })
}

fn describe_snapshot(Item { id, record, .. }: &Item) -> SnapshotEntry {
    let (seconds, nanos) = (record.created_ms / 1000, (record.created_ms % 1000) as i32 * 1_000_000);
    let snapshot = Snapshot {
        size_bytes: record.claim_bytes(),
        snapshot_id: id.clone(),
        source_volume_id: record.source.clone().map(|(_, id)| id).unwrap_or_default(),
        creation_time: Some(Timestamp { seconds, nanos }),
        ready_to_use: true,
    };
    SnapshotEntry { snapshot: Some(snapshot) }
}

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}
