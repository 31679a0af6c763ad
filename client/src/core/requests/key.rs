//! Gets the data key of an encrypted file, for a request that is about to take its lease.

use super::{Ended, Kind, Step, Task, done};
use crate::core::context::Context;
use crate::core::file::FileKey;
use crate::error::{ClientError, Result};
use crate::keys::{Cipher, DataKey};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;
use strum::IntoStaticStr;
use wire::ask;
use wire::encryption::{KEY_XATTR, KeyRecord, Salt};
use wire::mds_api::MdsRequest;
use wire::{FileId, Status};

/// A file is read within the first pause. A command can take seconds.
const PAUSES: [Duration; 2] = [Duration::from_micros(250), Duration::from_millis(20)];

pub struct LoadKey {
    pub file: FileId,
    unlocking: Option<Box<(Salt, Receiver<Result<DataKey>>)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Record,
    KeySource,
}

impl LoadKey {
    pub fn new(file: FileId) -> LoadKey {
        LoadKey { file, unlocking: None }
    }

    fn take_key(&self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let (salt, key) = self.unlocking.as_deref().expect("it was stored before the wait");
        match key.try_recv() {
            Ok(key) => done(cx.files.set_key(self.file, FileKey::Known(*salt, Arc::new(Cipher::new(key?))))),
            Err(TryRecvError::Empty) => {
                cx.check_running()?;
                let pause = (cx.io.now().since(task.began()) / 8).clamp(PAUSES[0], PAUSES[1]);
                task.sleep(cx, pause, Wait::KeySource)
            }
            Err(TryRecvError::Disconnected) => {
                Err(ClientError::Io { detail: "no thread could fetch the key".into() })
            }
        }
    }
}

impl Kind for LoadKey {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.ask(cx, MdsRequest::GetXattr { file: self.file, name: KEY_XATTR.into() }, Wait::Record)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == Wait::KeySource {
            return self.take_key(cx, task);
        }
        let record = KeyRecord::decode(&ended.reply::<ask::GetXattr>()?);
        let Some((salt, record)) = record.and_then(|record| Some((record.salt?, record))) else {
            return Err(ClientError::refused(Status::NoKey, "the file's key record can't be read"));
        };
        // So a file that is open never needs the key's source again.
        if cx.files[self.file].key().salt() == Some(salt) {
            return done(());
        }
        self.unlocking = Some(Box::new((salt, cx.keyring.expect("it has asked for a key").unlock(record))));
        self.take_key(cx, task)
    }
}
