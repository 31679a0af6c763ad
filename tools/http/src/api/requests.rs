//! The queries and bodies of requests. Their doc comments are the descriptions in the OpenAPI document.

use super::input::{self, ClusterPath, InputError, Query, SnapshotName};
use super::route::{Body, Parameters};
use admin::operations::usage::{Period, PeriodError, Position, Reader};
use admin::operations::volumes::VolumeSize;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use web::Request;
use wire::property::{self, BANDWIDTH_BURST, BANDWIDTH_LIMIT, IOPS_BURST, IOPS_LIMIT};

const DEFAULT_PAGE: u32 = 100;
const MAX_PAGE: u32 = 1000;
const DEFAULT_RECORDS: u32 = 1000;
const MAX_RECORDS: u32 = 10_000;
const MAX_OPERATIONS: u64 = 1_000_000_000;
const MIN_PROPERTY_BYTES: u64 = 4096;
pub const MAX_PROPERTY_BYTES: u64 = 1 << 60;

#[derive(JsonSchema)]
pub struct PathQuery {
    pub path: ClusterPath,
}

impl Parameters for PathQuery {
    const NAMES: &[&str] = &["path"];

    fn read(query: &Query) -> Result<Self, InputError> {
        Ok(PathQuery { path: query.required("path")? })
    }
}

fn erase_in(query: &Query) -> Result<bool, InputError> {
    let erase = query.get("erase").map_or(Ok(false), str::parse);
    erase.map_err(|_| InputError::parameter("erase", "it is true or false"))
}

#[derive(JsonSchema)]
pub struct DeletionQuery {
    pub path: ClusterPath,
    /// Erases the volume at once, so that the trash does not keep it.
    #[schemars(default)]
    pub erase: bool,
}

impl Parameters for DeletionQuery {
    const NAMES: &[&str] = &["path", "erase"];

    fn read(query: &Query) -> Result<Self, InputError> {
        Ok(DeletionQuery { path: query.required("path")?, erase: erase_in(query)? })
    }
}

#[derive(JsonSchema)]
pub struct SubtreeQuery {
    /// The root by default.
    #[schemars(default = "root")]
    pub path: ClusterPath,
}

impl Parameters for SubtreeQuery {
    const NAMES: &[&str] = &["path"];

    fn read(query: &Query) -> Result<Self, InputError> {
        Ok(SubtreeQuery { path: query.path_or_root()? })
    }
}

fn root() -> &'static str {
    "/"
}

#[derive(JsonSchema)]
pub struct PageQuery {
    /// The root by default.
    #[schemars(default = "root")]
    pub path: ClusterPath,
    /// The value of next on the page before.
    #[schemars(default)]
    pub after: String,
    #[schemars(default, range(min = 1, max = MAX_PAGE), extend("default" = DEFAULT_PAGE))]
    pub limit: u32,
}

impl Parameters for PageQuery {
    const NAMES: &[&str] = &["path", "after", "limit"];

    fn read(query: &Query) -> Result<Self, InputError> {
        Ok(PageQuery {
            path: query.path_or_root()?,
            after: query.get("after").unwrap_or_default().into(),
            limit: query.number("limit", 1..=MAX_PAGE)?.unwrap_or(DEFAULT_PAGE),
        })
    }
}

#[derive(JsonSchema)]
pub struct AuditQuery {
    /// The root by default. It need not exist any more.
    #[schemars(default = "root")]
    pub path: ClusterPath,
    /// The value of next on the page before.
    #[schemars(default = "String::new", with = "String")]
    pub after: Option<u64>,
    #[schemars(default, range(min = 1, max = MAX_PAGE), extend("default" = DEFAULT_PAGE))]
    pub limit: u32,
}

impl Parameters for AuditQuery {
    const NAMES: &[&str] = &["path", "after", "limit"];

    fn read(query: &Query) -> Result<Self, InputError> {
        let PageQuery { path, after, limit } = PageQuery::read(query)?;
        let after = (!after.is_empty()).then(|| after.parse().map_err(|_| InputError::Position));
        Ok(AuditQuery { path, after: after.transpose()?, limit })
    }
}

#[derive(JsonSchema)]
pub struct RecordsQuery {
    /// The root by default. It need not exist any more.
    #[schemars(default = "root")]
    path: ClusterPath,
    /// The first hour: a day in UTC such as 2026-11-01, a time such as 2026-11-01T08:00:00Z, or a time ago such as 30d. By
    /// default the start of the month.
    #[schemars(default)]
    from: String,
    /// The first hour that is left out, in the same forms. By default the next hour.
    #[schemars(default)]
    to: String,
    #[schemars(default, extend("enum" = ["json", "csv"], "default" = "json"))]
    format: String,
    /// The value of next on the page before. Not for CSV.
    #[schemars(default)]
    after: String,
    /// Not for CSV.
    #[schemars(default, range(min = 1, max = MAX_RECORDS), extend("default" = DEFAULT_RECORDS))]
    pub limit: u32,
}

impl Parameters for RecordsQuery {
    const NAMES: &[&str] = &["path", "from", "to", "format", "after", "limit"];

    fn read(query: &Query) -> Result<Self, InputError> {
        let [from, to, after] =
            ["from", "to", "after"].map(|name| query.get(name).unwrap_or_default().to_string());
        let limit = query.number("limit", 1..=MAX_RECORDS)?;
        let format = match query.get("format").unwrap_or("json") {
            "csv" if limit.is_some() || !after.is_empty() => return Err(InputError::PagedCsv),
            format @ ("json" | "csv") => format.into(),
            _ => return Err(InputError::Format),
        };
        let limit = limit.unwrap_or(DEFAULT_RECORDS);
        Ok(RecordsQuery { path: query.path_or_root()?, from, to, format, after, limit })
    }
}

impl RecordsQuery {
    pub fn wants_csv(&self) -> bool {
        self.format == "csv"
    }

    pub fn reader(&self) -> Result<Reader, InputError> {
        let [from, to, after] = [&self.from, &self.to, &self.after]
            .map(|text| Some(text.as_str()).filter(|text| !text.is_empty()));
        let after = after.map(|text| Position::parse(text).ok_or(InputError::Position)).transpose()?;
        let period = Period::parse(from, to).map_err(|why| match &why {
            PeriodError::Time(text) => {
                InputError::parameter(if to == Some(text.as_str()) { "to" } else { "from" }, &why)
            }
            PeriodError::Empty { .. } => InputError::Period(why),
        })?;
        Ok(Reader::new(&self.path, period, after))
    }
}

#[derive(JsonSchema)]
pub struct SnapshotDeletionQuery {
    pub path: ClusterPath,
    pub name: SnapshotName,
    /// Erases the volumes in the snapshot at once, so that the trash does not keep them.
    #[schemars(default)]
    pub erase: bool,
}

impl Parameters for SnapshotDeletionQuery {
    const NAMES: &[&str] = &["path", "name", "erase"];

    fn read(query: &Query) -> Result<Self, InputError> {
        Ok(SnapshotDeletionQuery {
            path: query.required("path")?,
            name: query.required("name")?,
            erase: erase_in(query)?,
        })
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVolume {
    pub path: ClusterPath,
    pub size_bytes: VolumeSize,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSize {
    pub size_bytes: VolumeSize,
}

/// The source is a volume, FILE@SNAPSHOT or DIRECTORY@SNAPSHOT/FILE.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewClone {
    pub source: ClusterPath,
    pub path: ClusterPath,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NamedSnapshot {
    pub path: ClusterPath,
    pub name: SnapshotName,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDirectory {
    pub path: ClusterPath,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewQuota {
    #[schemars(range(min = MIN_PROPERTY_BYTES, max = MAX_PROPERTY_BYTES))]
    pub quota_bytes: u64,
}

/// A key of the API, with the property that stores it.
pub struct Limit {
    pub key: &'static str,
    pub property: &'static str,
    counts_bytes: bool,
    description: &'static str,
}

pub const LIMITS: [Limit; 10] = [
    Limit {
        key: "iops_limit",
        property: IOPS_LIMIT,
        counts_bytes: false,
        description: "Operations per second.",
    },
    Limit {
        key: "iops_burst",
        property: IOPS_BURST,
        counts_bytes: false,
        description: "Operations that an idle volume saves up.",
    },
    Limit {
        key: "bandwidth_limit",
        property: BANDWIDTH_LIMIT,
        counts_bytes: true,
        description: "Bytes per second. Either 0, or at least 4096.",
    },
    Limit {
        key: "bandwidth_burst",
        property: BANDWIDTH_BURST,
        counts_bytes: true,
        description: "Bytes that an idle volume saves up. Either 0, or at least 4096.",
    },
    Limit {
        key: "iops_limit_per_gb",
        property: property::IOPS_LIMIT_PER_GB,
        counts_bytes: false,
        description: "Operations per second for each GiB of the volume's size.",
    },
    Limit {
        key: "bandwidth_limit_per_gb",
        property: property::BANDWIDTH_LIMIT_PER_GB,
        counts_bytes: true,
        description: "Bytes per second for each GiB of the volume's size. Either 0, or at least 4096.",
    },
    Limit {
        key: "iops_burst_limit",
        property: property::IOPS_BURST_LIMIT,
        counts_bytes: false,
        description: "Operations per second during a burst.",
    },
    Limit {
        key: "bandwidth_burst_limit",
        property: property::BANDWIDTH_BURST_LIMIT,
        counts_bytes: true,
        description: "Bytes per second during a burst. Either 0, or at least 4096.",
    },
    Limit {
        key: "total_iops_limit",
        property: property::TOTAL_IOPS_LIMIT,
        counts_bytes: false,
        description: "Operations per second of all files below a directory together.",
    },
    Limit {
        key: "total_bandwidth_limit",
        property: property::TOTAL_BANDWIDTH_LIMIT,
        counts_bytes: true,
        description: "Bytes per second of all files below a directory together. Either 0, or at least 4096.",
    },
];

/// The key by which requests name a property.
pub fn key_of(property: &'static str) -> &'static str {
    match LIMITS.iter().find(|limit| limit.property == property) {
        Some(limit) => limit.key,
        None if property == property::QUOTA => "quota_bytes",
        None => property,
    }
}

impl Limit {
    fn schema(&self) -> Value {
        let mut schema =
            json!({ "type": ["integer", "null"], "minimum": 0, "description": self.description });
        if self.counts_bytes {
            schema["maximum"] = json!(MAX_PROPERTY_BYTES);
            schema["not"] = json!({ "type": "integer", "minimum": 1, "maximum": MIN_PROPERTY_BYTES - 1 });
        } else {
            schema["maximum"] = json!(MAX_OPERATIONS);
        }
        schema
    }
}

/// The properties to change. A missing key differs from null, so [`LIMITS`] gives both the parser and the schema.
pub struct NewLimits(pub Vec<(&'static str, Option<u64>)>);

impl Body for NewLimits {
    fn read(request: &Request) -> Result<Self, InputError> {
        let mut values = Vec::new();
        for (key, value) in input::body::<Map<String, Value>>(request)? {
            let limit = LIMITS.iter().find(|limit| limit.key == key).ok_or(InputError::UnknownKey { key })?;
            let value = Option::deserialize(value).map_err(|_| InputError::NotNumber { key: limit.key })?;
            values.push((limit.property, value));
        }
        Ok(NewLimits(values))
    }

    fn schema(generator: &mut SchemaGenerator) -> Option<Schema> {
        Some(generator.subschema_for::<Self>())
    }
}

impl JsonSchema for NewLimits {
    fn schema_name() -> Cow<'static, str> {
        "NewLimits".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let properties: Value = LIMITS.iter().map(|limit| (limit.key, limit.schema())).collect();
        json_schema!({
            "type": "object",
            "description": "A key that is left out keeps its value. 0 means no limit. null removes the value, so that \
                            it is inherited again.",
            "additionalProperties": false,
            "properties": properties,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_bounds_are_those_of_the_properties() {
        for limit in LIMITS {
            let known = wire::property::known(limit.property).unwrap();
            let accepts = |value: u64| known.stored(&value.to_string()).is_ok();
            if limit.counts_bytes {
                assert!(
                    !accepts(MIN_PROPERTY_BYTES - 1)
                        && accepts(MIN_PROPERTY_BYTES)
                        && accepts(MAX_PROPERTY_BYTES)
                );
            } else {
                assert!(accepts(MAX_OPERATIONS) && !accepts(MAX_OPERATIONS + 1));
            }
        }
    }
}
