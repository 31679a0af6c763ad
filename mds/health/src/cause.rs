//! Why a chunk server that runs is excluded from its replica sets.

use std::fmt;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    DiskHangs,
    LosesPackets { passed_bytes: u32, lost_bytes: u32 },
    Unreachable,
    PortFlaps,
    SlowPort { round_trip_us: u32 },
    SlowDisk { service_us: u32 },
}

impl Cause {
    /// Whether requests do end, only late.
    pub fn is_slowness(self) -> bool {
        matches!(self, Cause::SlowPort { .. } | Cause::SlowDisk { .. })
    }

    pub fn is_of_disk(self) -> bool {
        matches!(self, Cause::DiskHangs | Cause::SlowDisk { .. })
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::DiskHangs => write!(f, "its disk hangs"),
            Cause::LosesPackets { passed_bytes, lost_bytes } => write!(
                f,
                "its network port loses large packets (MTU): {passed_bytes} bytes pass, and {lost_bytes} do not"
            ),
            Cause::Unreachable => write!(f, "other chunk servers can't reach its network port"),
            Cause::PortFlaps => write!(f, "its network port goes down again and again"),
            Cause::SlowPort { round_trip_us } => {
                write!(f, "a ping to its network port takes {} ms", round_trip_us / 1000)
            }
            Cause::SlowDisk { service_us } => {
                write!(f, "its disk takes {} ms for an operation", service_us / 1000)
            }
        }
    }
}
