//! Values for golden samples. Each field gets another value, so that two fields that change places change the bytes.

use crate::*;
use std::net::SocketAddr;

/// Counts the values of one sample.
#[derive(Default)]
pub(super) struct Filler {
    numbers: u8,
    flag: bool,
}

impl Filler {
    fn next(&mut self) -> u8 {
        self.numbers = self.numbers % 250 + 1;
        self.numbers
    }

    pub(super) fn fill<T: Filled>(&mut self) -> T {
        T::filled(self)
    }
}

pub(super) trait Filled {
    fn filled(filler: &mut Filler) -> Self;
}

/// A struct or variant whose fields are filled in the order given. `field: value` takes no value from the filler, so a
/// field that was added later, written as `field: 0`, leaves the bytes of a released sample as they are.
macro_rules! fill {
    ($filler:ident, $($name:ident)::+ { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $($name)::+ { $($field: fill!(@field $filler $(, $value)?)),* }
    };
    ($filler:ident, $($name:ident)::+ (_)) => { $($name)::+($filler.fill()) };
    ($filler:ident, $value:expr) => { $value };
    (@field $filler:ident) => { $filler.fill() };
    (@field $filler:ident, $value:expr) => { $value };
}

/// Implements [`Filled`] for structs.
macro_rules! filled_structs {
    ($($name:ident $fields:tt)*) => {$(
        impl $crate::tests::filled::Filled for $name {
            fn filled(filler: &mut $crate::tests::filled::Filler) -> Self {
                fill!(filler, $name $fields)
            }
        }
    )*};
}

/// Implements [`Filled`] by an expression.
macro_rules! filled_with {
    ($($type:ty = |$filler:pat_param| $value:expr;)*) => {$(
        impl $crate::tests::filled::Filled for $type {
            fn filled($filler: &mut $crate::tests::filled::Filler) -> Self {
                $value
            }
        }
    )*};
}

// Numbers use all their bytes: a narrower type can't hide behind zeros.
filled_with! {
    u8 = |f| f.next();
    u16 = |f| 0xa100 | u16::from(f.next());
    u32 = |f| 0xa3a2_a100 | u32::from(f.next());
    u64 = |f| 0xa7a6_a5a4_a3a2_a100 | u64::from(f.next());
    i64 = |f| -i64::from(f.next());
    f64 = |f| f64::from(f.next()) + 0.5;
    bool = |f| { f.flag = !f.flag; f.flag };
    String = |f| format!("text number {}", f.next());
    SocketAddr = |f| match f.next() {
        n if n % 2 == 0 => SocketAddr::from(([10, 1, 2, n], 2510)),
        n => SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, u16::from(n)], 2510)),
    };
}

filled_structs! {
    ChunkId(_) Epoch(_) CsId(_) MdsId(_) ClientId(_) FileId(_) LeaseId(_) Sequence(_) ShardIndex(_) NodeId(_) TraceId(_)
}

impl<const N: usize> Filled for [u8; N] {
    fn filled(filler: &mut Filler) -> Self {
        [filler.next(); N]
    }
}

impl<T: Filled> Filled for Option<T> {
    fn filled(filler: &mut Filler) -> Self {
        Some(filler.fill())
    }
}

impl<T: Filled> Filled for Box<T> {
    fn filled(filler: &mut Filler) -> Self {
        Box::new(filler.fill())
    }
}

/// Two elements, so that the sample pins their size.
impl<T: Filled> Filled for Vec<T> {
    fn filled(filler: &mut Filler) -> Self {
        vec![filler.fill(), filler.fill()]
    }
}

impl<A: Filled, B: Filled> Filled for (A, B) {
    fn filled(filler: &mut Filler) -> Self {
        (filler.fill(), filler.fill())
    }
}

/// A sample for each listed variant of an enum: `variants!(Peer: Tool, Mds { mds, generation }, Other(_))`.
macro_rules! variants {
    ($type:ident: $($variant:ident $({ $($fields:tt)* })? $(($hole:tt))?),* $(,)?) => {
        vec![$({
            let _filler = &mut $crate::tests::filled::Filler::default();
            let value = fill!(_filler, $type::$variant $({ $($fields)* })? $(($hole))?);
            $crate::tests::golden::sample(concat!(stringify!($type), "::", stringify!($variant)), value)
        }),*]
    };
}

/// A sample for each listed type that is a message by itself.
macro_rules! wholes {
    ($($type:ty),* $(,)?) => {
        vec![$(
            $crate::tests::golden::sample(stringify!($type), $crate::tests::filled::Filler::default().fill::<$type>())
        ),*]
    };
}
