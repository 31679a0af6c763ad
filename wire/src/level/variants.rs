//! How an enum that is sent or stored says which feature level added each of its variants.

use super::FeatureLevel;

/// A value that programs of an older release may be unable to decode.
pub trait Leveled {
    /// The lowest feature level whose programs decode this value.
    fn min_level(&self) -> FeatureLevel;
}

impl<T: Leveled> Leveled for Box<T> {
    fn min_level(&self) -> FeatureLevel {
        T::min_level(self)
    }
}

impl<T: Leveled> Leveled for Option<T> {
    fn min_level(&self) -> FeatureLevel {
        self.as_ref().map_or(FeatureLevel::L1, T::min_level)
    }
}

impl<T: Leveled> Leveled for Vec<T> {
    fn min_level(&self) -> FeatureLevel {
        self.iter().map(T::min_level).max().unwrap_or(FeatureLevel::L1)
    }
}

/// Implements [`Leveled`] for enums, from rows such as `L4: Plain, Tuple(inner), Struct { field };`.
///
/// The match has no wildcard, so a variant without a row does not compile. A field that a row names is [`Leveled`]
/// itself, and can raise the level. Tests get the rows as `VARIANT_LEVELS`: enum, variant and level.
#[macro_export]
macro_rules! variant_levels {
    ($($enum:ident {
        $($level:ident: $($variant:ident $(($inner:ident))? $({ $($field:ident),+ })?),+;)+
    })+) => {
        $(impl $crate::level::Leveled for $enum {
            fn min_level(&self) -> $crate::FeatureLevel {
                match self {$($(
                    Self::$variant { $(0: $inner,)? $($($field,)+)? .. } => $crate::FeatureLevel::$level
                        $(.max($crate::level::Leveled::min_level($inner)))?
                        $($(.max($crate::level::Leveled::min_level($field)))+)?,
                )+)+}
            }
        })+

        #[cfg(test)]
        pub(crate) const VARIANT_LEVELS: &[(&str, &str, $crate::FeatureLevel)] =
            &[$($($((stringify!($enum), stringify!($variant), $crate::FeatureLevel::$level),)+)+)+];
    };
}
