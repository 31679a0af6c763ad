//! Decodes a call and passes it to its service. The identity service is here.

use crate::catalog::Catalog;
use crate::controller::Controller;
use crate::messages::{Capabilities, Capability, CapabilityType, Empty, PluginInfo, ProbeResponse};
pub use crate::node::DeviceOptions;
use crate::node::Node;
use crate::{Outcome, controller, node};
use prost::Message;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::Status;

/// The name in a StorageClass's `provisioner`.
pub const NAME: &str = "csi.pstorage";

const CONTROLLER_SERVICE: i32 = 1;
const ONLINE_EXPANSION: i32 = 1;

pub struct Driver {
    catalog: Catalog,
    role: Role,
    has_been_ready: AtomicBool,
}

enum Role {
    Controller(Controller),
    Node(Node),
}

impl Driver {
    pub fn controller(root: &Path) -> Driver {
        Driver::new(root, Role::Controller(Controller::new(Catalog::new(root))))
    }

    pub fn node(root: &Path, name: &str, state: &Path, devices: DeviceOptions) -> Driver {
        let node = Node::new(Catalog::new(root), name, state, devices);
        Driver::new(root, Role::Node(node))
    }

    fn new(root: &Path, role: Role) -> Driver {
        Driver { catalog: Catalog::new(root), role, has_been_ready: AtomicBool::new(false) }
    }

    pub fn is_controller(&self) -> bool {
        matches!(self.role, Role::Controller(_))
    }

    pub(crate) fn probe(&self) -> Outcome {
        self.catalog.check_working().map(|()| self.has_been_ready.store(true, Ordering::Relaxed))
    }

    /// Whether a probe has succeeded, so that sidecars may lead.
    pub(crate) fn has_been_ready(&self) -> bool {
        self.has_been_ready.load(Ordering::Relaxed)
    }

    /// Answers a call such as `/csi.v1.Node/NodeGetInfo`.
    pub fn call(&self, path: &str, request: &[u8]) -> Outcome<Vec<u8>> {
        let answer = match (path.strip_prefix("/csi.v1.").and_then(|rest| rest.split_once('/')), &self.role) {
            (Some(("Identity", method)), _) => self.identity(method, request),
            (Some(("Controller", method)), Role::Controller(service)) => {
                to_controller(service, method, request)
            }
            (Some(("Node", method)), Role::Node(service)) => to_node(service, method, request),
            _ => None,
        };
        answer.unwrap_or_else(|| Err(Status::unimplemented(format!("this driver does not serve {path}"))))
    }

    fn identity(&self, method: &str, request: &[u8]) -> Option<Outcome<Vec<u8>>> {
        Some(match method {
            "GetPluginInfo" => answer(request, |Empty {}| {
                Ok(PluginInfo { name: NAME.into(), vendor_version: env!("CARGO_PKG_VERSION").into() })
            }),
            "GetPluginCapabilities" => answer(request, |Empty {}| {
                let mut all = capabilities(&[CONTROLLER_SERVICE]);
                let volume_expansion = Some(CapabilityType { number: ONLINE_EXPANSION });
                all.capabilities.push(Capability { service_or_rpc: None, volume_expansion });
                Ok(all)
            }),
            "Probe" => answer(request, |Empty {}| self.probe().map(|()| ProbeResponse { ready: Some(true) })),
            _ => return None,
        })
    }
}

fn to_controller(service: &Controller, method: &str, request: &[u8]) -> Option<Outcome<Vec<u8>>> {
    Some(match method {
        "ControllerGetCapabilities" => answer(request, |Empty {}| Ok(capabilities(controller::CAPABILITIES))),
        "CreateVolume" => answer(request, |r| service.create_volume(r)),
        "DeleteVolume" => answer(request, |r| service.delete_volume(r)),
        "ControllerPublishVolume" => answer(request, |r| service.publish(r)),
        "ControllerUnpublishVolume" => answer(request, |r| service.unpublish(r)),
        "ValidateVolumeCapabilities" => answer(request, |r| service.validate(r)),
        "ListVolumes" => answer(request, |r| service.list_volumes(r)),
        "ControllerGetVolume" => answer(request, |r| service.get_volume(r)),
        "ControllerModifyVolume" => answer(request, |r| service.modify(r)),
        "ControllerExpandVolume" => answer(request, |r| service.expand(r)),
        "GetCapacity" => answer(request, |Empty {}| service.capacity()),
        "CreateSnapshot" => answer(request, |r| service.create_snapshot(r)),
        "DeleteSnapshot" => answer(request, |r| service.delete_snapshot(r)),
        "ListSnapshots" => answer(request, |r| service.list_snapshots(r)),
        _ => return None,
    })
}

fn to_node(service: &Node, method: &str, request: &[u8]) -> Option<Outcome<Vec<u8>>> {
    Some(match method {
        "NodeGetCapabilities" => answer(request, |Empty {}| Ok(capabilities(node::CAPABILITIES))),
        "NodeGetInfo" => answer(request, |Empty {}| service.info()),
        "NodeStageVolume" => answer(request, |r| service.stage(r)),
        "NodeUnstageVolume" => answer(request, |r| service.unstage(r)),
        "NodePublishVolume" => answer(request, |r| service.publish(r)),
        "NodeUnpublishVolume" => answer(request, |r| service.unpublish(r)),
        "NodeGetVolumeStats" => answer(request, |r| service.stats(r)),
        "NodeExpandVolume" => answer(request, |r| service.expand(r)),
        _ => return None,
    })
}

fn answer<R: Message + Default, A: Message>(
    bytes: &[u8],
    serve: impl FnOnce(R) -> Outcome<A>,
) -> Outcome<Vec<u8>> {
    let request = R::decode(bytes).map_err(|why| Status::invalid_argument(why.to_string()))?;
    Ok(serve(request)?.encode_to_vec())
}

fn capabilities(numbers: &[i32]) -> Capabilities {
    let of = |&number| Capability { service_or_rpc: Some(CapabilityType { number }), volume_expansion: None };
    Capabilities { capabilities: numbers.iter().map(of).collect() }
}

/// The volumes and snapshots on which a call of this process works.
#[derive(Default)]
pub(crate) struct InProgress(Mutex<BTreeSet<String>>);

pub(crate) struct CallGuard<'a> {
    calls: &'a InProgress,
    id: String,
}

impl InProgress {
    pub fn begin(&self, id: &str) -> Outcome<CallGuard<'_>> {
        match self.0.lock().expect("no panic under this lock").insert(id.into()) {
            true => Ok(CallGuard { calls: self, id: id.into() }),
            false => Err(Status::aborted(format!("another operation on {id} is in progress"))),
        }
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.calls.0.lock().expect("no panic under this lock").remove(&self.id);
    }
}
