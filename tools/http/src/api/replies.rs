//! The bodies of replies, besides those that the commands print too. Their doc comments are the descriptions in the
//! OpenAPI document.

use admin::operations::listing::{Totals, Volume};
use admin::operations::snapshots::Snapshot;
use admin::operations::usage::Record;
use schemars::JsonSchema;
use serde::Serialize;
use wire::mds_api::{HealthCondition, HealthSeverity};

#[derive(Serialize, JsonSchema)]
pub struct VolumePage {
    pub volumes: Vec<Volume>,
    /// The parameter after for the next page; null on the last. A page before the last can be short or empty.
    pub next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct UsageRecordPage {
    /// By hour, then by path.
    pub records: Vec<Record>,
    /// The parameter after for the next page; null on the last. A page before the last can be short or empty.
    pub next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct AuditPage {
    /// The newest first.
    pub entries: Vec<admin::audit::Entry>,
    /// The parameter after for the next page; null on the last, which can be empty.
    pub next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct Snapshots {
    /// The oldest first.
    pub snapshots: Vec<Snapshot>,
}

#[derive(Serialize, JsonSchema)]
pub struct Entry {
    pub path: String,
}

/// Both 0 and null mean no limit.
#[derive(Serialize, JsonSchema)]
pub struct Limits {
    pub path: String,
    pub iops_limit: Option<u64>,
    pub iops_burst: Option<u64>,
    pub bandwidth_limit: Option<u64>,
    pub bandwidth_burst: Option<u64>,
    pub iops_limit_per_gb: Option<u64>,
    pub bandwidth_limit_per_gb: Option<u64>,
    pub iops_burst_limit: Option<u64>,
    pub bandwidth_burst_limit: Option<u64>,
    pub total_iops_limit: Option<u64>,
    pub total_bandwidth_limit: Option<u64>,
    /// The keys whose values are those of a directory above.
    pub inherited: Vec<&'static str>,
}

/// Both numbers are null if the directory has no quota of its own.
#[derive(Serialize, JsonSchema)]
pub struct Quota {
    pub path: String,
    pub quota_bytes: Option<u64>,
    /// What counts towards the quota.
    pub used_bytes: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
pub struct Usage {
    pub path: String,
    #[serde(flatten)]
    pub totals: Totals,
}

#[derive(Serialize, JsonSchema)]
pub struct Token {
    pub id: String,
    pub role: String,
    /// It sees one directory as the root.
    pub confined: bool,
    pub read_only: bool,
}

#[derive(Serialize, JsonSchema)]
pub struct Health {
    #[schemars(extend("enum" = ["healthy", "degraded", "failure", "unknown"]))]
    status: String,
    #[schemars(extend("enum" = ["ok", "warning", "error"]))]
    severity: &'static str,
    conditions: Vec<Condition>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Condition {
    code: String,
    #[schemars(extend("enum" = ["warning", "error"]))]
    severity: &'static str,
    cause: String,
    remedy: String,
}

impl From<wire::mds_api::Health> for Health {
    fn from(health: wire::mds_api::Health) -> Health {
        let condition = |HealthCondition { code, severity, cause, remedy }| Condition {
            code,
            severity: severity.name(),
            cause,
            remedy,
        };
        Health {
            severity: health.worst().map_or("ok", HealthSeverity::name),
            status: health.status,
            conditions: health.conditions.into_iter().map(condition).collect(),
        }
    }
}
