//! What a request, or one of its waits, ends with.

use crate::call::{Done, FileMap, Flocked, Locked, OpenFile, PendingRequest, Stats, Walked};
use crate::data::Outcome;
use crate::error::{Result, reply_to};
use shards::Buf;
use std::time::Duration;
use wire::extents::Listing;
use wire::mds_api::{DirEntry, FileAttr, MdsReply, RangeLock};

/// A type that a [`Value`] can hold.
pub trait Payload: Sized {
    fn into_value(self) -> Value;
    fn from_value(value: Value) -> Option<Self>;
    fn caller(done: Done<Self>) -> Caller;
}

/// Large types are boxed, because every step of every request moves a `Value`.
macro_rules! values {
    (small { $($small:ident($s:ty),)+ } boxed { $($boxed:ident($b:ty),)+ }) => {
        pub enum Value {
            $($small($s),)+
            $($boxed(Box<$b>),)+
        }

        /// The completion of a [`crate::Call`].
        pub enum Caller {
            $($small(Done<$s>),)+
            $($boxed(Done<$b>),)+
        }

        impl Caller {
            pub fn answer(self, ended: Ended) {
                match self {
                    $(Caller::$small(done) => done(ended.result()),)+
                    $(Caller::$boxed(done) => done(ended.result()),)+
                }
            }
        }

        $(values!(@payload $small, $s, std::convert::identity, std::convert::identity);)+
        $(values!(@payload $boxed, $b, Box::new, |boxed: Box<$b>| *boxed);)+
    };
    (@payload $variant:ident, $inner:ty, $wrap:expr, $unwrap:expr) => {
        impl Payload for $inner {
            fn into_value(self) -> Value {
                Value::$variant($wrap(self))
            }

            fn from_value(value: Value) -> Option<Self> {
                if let Value::$variant(inner) = value { Some(inner) } else { None }.map($unwrap)
            }

            fn caller(done: Done<Self>) -> Caller {
                Caller::$variant(done)
            }
        }
    };
}

values! {
    small {
        Unit(()),
        Data(Buf),
        Flag(bool),
        Flocked(Flocked),
        Locked(Locked),
        Number(u64),
        Offset(Option<u64>),
        Outcome(Outcome),
        Pending(Vec<PendingRequest>),
        Time(Duration),
        Entries((Vec<DirEntry>, bool)),
    }
    boxed {
        Attr(FileAttr),
        Extents(Listing),
        Lock(Option<RangeLock>),
        Map(FileMap),
        Opened(OpenFile),
        PathCheck(PathCheck),
        Reply(MdsReply),
        Stats(Stats),
        Walked(Walked),
    }
}

/// The result of checking a cached path.
pub struct PathCheck {
    pub is_valid: bool,
    /// The attributes of the file at its end, if the MDS has just sent them.
    pub end: Option<FileAttr>,
}

/// The end of a wait.
pub struct Ended(Result<Value>);

impl Ended {
    pub const OK: Ended = Ended(Ok(Value::Unit(())));

    pub fn with<T: Payload>(result: Result<T>) -> Ended {
        Ended(result.map(T::into_value))
    }

    /// `T` must be what was waited for.
    #[track_caller]
    pub fn result<T: Payload>(self) -> Result<T> {
        Ok(T::from_value(self.0?).expect("a request gets the result of its own wait"))
    }

    /// The wait was for the master's answer to a request `R`.
    #[track_caller]
    pub fn reply<R: wire::ask::Request>(self) -> Result<R::Reply> {
        reply_to::<R>(self.result())
    }

    pub fn status(self) -> Result<()> {
        self.0.map(drop)
    }

    pub fn is_ok(&self) -> bool {
        self.0.is_ok()
    }

    pub fn into_inner(self) -> Result<Value> {
        self.0
    }
}

impl From<Result<Value>> for Ended {
    fn from(result: Result<Value>) -> Ended {
        Ended(result)
    }
}
