//! Frames of clients, tools and chunk servers: decoded, checked, and passed to the master or redirected to it.

use super::{Requester, Server};
use crate::master::Request;
use crate::raft::log::MAX_COMMAND_BYTES;
use shards::{ConnId, Io};
use wire::cs_api::CsRequest;
use wire::mds_api::{KeyStep, MdsRequest, RightsChange, RightsRequest};
use wire::{CsId, Frame, Kind, ShardIndex, Status};

/// Longest request that goes into the log; the rest of its command is small.
const MAX_REQUEST_BYTES: usize = MAX_COMMAND_BYTES / 2;

impl Server {
    pub(super) fn on_mds_frame(&mut self, conn: ConnId, frame: Frame, io: &mut dyn Io) -> Result<(), String> {
        let request = MdsRequest::decode(&frame.meta)?;
        if matches!(request, MdsRequest::AddNode(_)) {
            return Err("only a node that has just given the password can request a certificate".into());
        }
        let is_secret = match &request {
            MdsRequest::Rights(request) => {
                matches!(
                    **request,
                    RightsRequest::Change(RightsChange::MakeToken { .. } | RightsChange::IssueToken { .. })
                )
            }
            // A backup holds the password's digest and the authority's key.
            MdsRequest::Backup { .. } => self.state.cluster().nodes().password().is_some(),
            request => {
                matches!(request, MdsRequest::SetPassword(_) | MdsRequest::ChangeKey(KeyStep::Begin(_)))
            }
        };
        if is_secret && self.net.channel(conn, io).certificate().is_none() {
            let detail = "passwords and keys are changed through TLS only".to_string();
            self.with_context(io).1.refuse(
                Requester { conn, head: frame.head },
                Status::NotEncrypted,
                detail,
            );
            return Ok(());
        }
        if frame.meta.len() > MAX_REQUEST_BYTES {
            let detail = format!("a request of {} bytes is too long", frame.meta.len());
            self.with_context(io).1.refuse(
                Requester { conn, head: frame.head },
                Status::InvalidArgument,
                detail,
            );
            return Ok(());
        }
        self.request(Requester { conn, head: frame.head }, Request::Mds(request), io);
        Ok(())
    }

    /// `cs` and `shard` identify the sender, according to the handshake.
    pub(super) fn on_cs_frame(
        &mut self,
        conn: ConnId,
        cs: CsId,
        shard: ShardIndex,
        frame: Frame,
        io: &mut dyn Io,
    ) -> Result<(), String> {
        let request = wire::decode!(CsRequest, &frame.meta)?;
        if let CsRequest::Register { cs: named, shard: at, shards, .. } = &request {
            if (*named, *at) != (cs, shard) {
                return Err(format!("registration of shard {at} of CS#{named} by shard {shard} of CS#{cs}"));
            }
            if at.0 >= *shards {
                return Err(format!("shard {at} of a chunk server with {shards} shards"));
            }
        }
        self.request(Requester { conn, head: frame.head }, Request::Cs(request), io);
        Ok(())
    }

    /// A frame of a node that has proved to know the password: it may ask for its certificate and for nothing else.
    pub(super) fn on_newcomer(&mut self, conn: ConnId, frame: Frame, io: &mut dyn Io) {
        let request = match frame.head.kind {
            Kind::MdsRequest => MdsRequest::decode(&frame.meta),
            kind => Err(format!("{kind:?}")),
        };
        match request {
            Ok(request @ MdsRequest::AddNode(_)) => {
                self.request(Requester { conn, head: frame.head }, Request::Mds(request), io);
            }
            other => {
                tracing::warn!(from = ?self.net.addr_of(conn), ?other, "bad_request");
                let events =
                    self.net.drop_conn(conn, "an unauthenticated peer sent an unexpected request", io);
                self.on_net(events, io);
            }
        }
    }

    fn request(&mut self, requester: Requester, request: Request, io: &mut dyn Io) {
        match self.with_context(io) {
            (Some(master), mut cx) => master.request(requester, request, &mut cx),
            (None, mut cx) => crate::master::clients::hosts::answer_as_follower(requester, request, &mut cx),
        }
    }
}
