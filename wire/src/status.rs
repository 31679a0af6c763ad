//! How a request ended: one list for all services.

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $value:literal, $text:literal);+ $(;)?) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize,
                 strum::FromRepr)]
        #[serde(rename_all = "snake_case")]
        #[repr(u16)]
        pub enum Status { $($(#[$doc])* $name = $value),+ }
        impl Status {
            pub fn text(self) -> &'static str {
                match self { $(Status::$name => $text),+ }
            }
        }
    };
}

statuses! {
    Ok = 0, "done";
    // Data path.
    /// The sender's epoch is older than the replica's: fetch the map again.
    OldEpoch = 1, "the chunk's replica set has changed";
    /// This CS is not the primary of the chunk at this epoch.
    NotPrimary = 2, "this chunk server is not the primary of the chunk";
    /// The primary can't serve now (reconciling, or waiting for the minimum of replicas): repeat with the same map.
    Busy = 3, "the chunk is not ready";
    /// A newer lease has used the chunk, or the lease was revoked.
    LeaseLost = 4, "the file's lease was lost to another client or revoked";
    Checksum = 5, "stored data does not match its checksum";
    BadRequest = 6, "malformed request";
    NoSpace = 7, "no space left";
    IoError = 8, "input/output error on the server's disk";
    UnknownChunk = 9, "no such chunk here";
    /// A Forward with EXPECT_EMPTY found an existing chunk: the primary must reconcile.
    NotEmpty = 10, "the replica already holds the chunk";
    ShuttingDown = 11, "the server is shutting down";
    /// No other replica can take over.
    Damaged = 12, "the data is damaged, and no other replica of it is left";
    // MDS.
    /// The metadata names the master, if known.
    NotMaster = 32, "this metadata server is not the master";
    NotFound = 33, "no such file or directory";
    Exists = 34, "file exists";
    NotDirectory = 35, "not a directory";
    IsDirectory = 36, "is a directory";
    NotEmptyDirectory = 37, "directory not empty";
    /// Another client holds a conflicting lease.
    FileBusy = 38, "the file is in use by another client";
    InvalidArgument = 39, "invalid argument";
    TooFewServers = 40, "too few chunk servers for the required replicas";
    NoAttribute = 41, "no such attribute";
    NotSupported = 42, "not supported";
    NameTooLong = 43, "name too long";
    StaleHandle = 44, "the session or handle is no longer valid";
    ReadOnly = 45, "read-only";
    /// Another client holds a conflicting lease but has no connection. Repeat until it returns or its session ends.
    HolderAway = 46, "the file is in use by a client that does not answer";
    /// The file is immutable, or a directory was to get a second name.
    NotPermitted = 50, "operation not permitted";
    TooManyLinks = 51, "too many links";
    // Handshake.
    WrongPassword = 64, "wrong password or key";
    WrongCluster = 65, "the server belongs to another cluster";
    Version = 66, "no common protocol version";
    NotReady = 67, "the service has no quorum or is still starting";
    /// Connect again through TLS.
    NotEncrypted = 68, "the cluster encrypts its traffic";
    /// The node was removed from the cluster.
    TakenOut = 69, "the node was revoked";
    TooManyTries = 70, "too many wrong passwords";
    /// The metadata server belongs to the quorum that a recovery has replaced.
    Superseded = 76, "the cluster was recovered without this metadata server";
    /// The rights of the node do not cover this. From a shard: fetch the map again, as the chunk may have left the file.
    Denied = 71, "permission denied";
    QuotaExceeded = 56, "disk quota exceeded";
    /// The file can't keep its inode there. A copy gets the attributes of the new place, and `mv` makes one by itself.
    CrossDevice = 57, "the two directories have different attributes";
    /// The client says this itself.
    NoKey = 58, "the file is encrypted, and this host lacks its key";
    /// The sender's host may change nothing until `host unfence`.
    HostFenced = 59, "this host is fenced";
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}
