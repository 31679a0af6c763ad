//! The table of features and their levels. Code asks for a feature by name: `level.has(Feature::Name)`.

use super::{FeatureLevel, needs_level};

macro_rules! features {
    ($($level:ident $name:ident $text:literal;)*) => {
        /// Something that a cluster may use only when all its programs understand it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum Feature {
            $(#[doc = $text] $name),*
        }

        impl Feature {
            /// The lowest level that has this feature.
            pub const fn level(self) -> FeatureLevel {
                match self { $(Feature::$name => FeatureLevel::$level),* }
            }

            /// The subject of "... needs feature level N".
            pub const fn text(self) -> &'static str {
                match self { $(Feature::$name => $text),* }
            }
        }
    };
}

// Only what lies above `FeatureLevel::OLDEST`. A row reads: L10 Name "what the administrator has asked for";
features! {
    L10 LogHash "the hash of the log";
    L10 LocalWithoutTls "a connection within a host without TLS";
    L10 EncryptionByDefault "encryption by default";
    L10 KeyRequired "a chunk server that requires its key";
    L10 TokenPurposes "a token with one purpose";
    L10 OpenTargetWarning "the warning about open iSCSI targets";
    L10 WaitingInitiators "noting which initiators wait for a stopped target";
    L10 GatewayTls "TLS between iSCSI gateways";
    L10 AutomaticTrash "the value auto";
    L10 DrainsFit "checking the space for several drains at once";
    L10 Reminders "reminding the master of unfinished work";
    L10 QuorumLayoutWarning "the warning about the places of metadata servers";
    L10 RedundancyWarning "the warning about lowered redundancy";
    L10 ThriftyCoding "a change of code without replicas, a thaw that keeps sharing, and a rebase on a full server";
    L10 DirectWrites "writing small blocks only once";
    L10 RunningTime "logging the running time";
    L10 MirrorGuards "keeping a mirror's earlier rounds, and noting that both its sides are promoted";
    L10 Stretches "keeping a file's chunks together";
}

/// A feature was asked of a cluster whose level is too low. The text tells the administrator what to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", needs_level(.feature.text(), .feature.level(), *.level))]
pub struct MissingFeature {
    pub feature: Feature,
    /// The cluster's level.
    pub level: FeatureLevel,
}

impl From<MissingFeature> for String {
    fn from(missing: MissingFeature) -> String {
        missing.to_string()
    }
}

impl FeatureLevel {
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.level().0
    }

    pub fn require(self, feature: Feature) -> Result<(), MissingFeature> {
        if self.has(feature) { Ok(()) } else { Err(MissingFeature { feature, level: self }) }
    }
}
