//! Arithmetic in GF(2^8) with the polynomial 0x11d, and the kernels that multiply byte strings by a matrix. The crate
//! `erasure` builds its code on them (docs/decisions/021-reed-solomon.md). Addition in this field is XOR.

#[cfg(target_arch = "x86_64")]
mod vector;

/// The number of elements other than zero. Logarithms are taken modulo this number.
pub const ORDER: usize = 255;

/// The most sources that [`Kernel::multiply`] takes.
pub(crate) const MAX_SOURCES: usize = 16;

/// The coefficients of one output, one for each source. The entries beyond the sources are ignored.
pub type Row = [u8; MAX_SOURCES];

static POWERS: [u8; ORDER] = {
    let mut powers = [1; ORDER];
    let mut n = 1;
    while n < ORDER {
        powers[n] = product(powers[n - 1], 2);
        n += 1;
    }
    powers
};

static LOGARITHMS: [u8; 256] = {
    let mut logarithms = [0; 256];
    let mut n = 0;
    while n < ORDER {
        logarithms[POWERS[n] as usize] = n as u8;
        n += 1;
    }
    logarithms
};

/// A coefficient's products with all values of a byte's low half, and with all values of its high half.
type Nibbles = [[u8; 16]; 2];

static NIBBLES: [Nibbles; 256] = {
    let mut tables = [[[0; 16]; 2]; 256];
    let mut n = 0;
    while n < 256 * 16 {
        let (coefficient, nibble) = (n / 16, n % 16);
        tables[coefficient][0][nibble] = product(coefficient as u8, nibble as u8);
        tables[coefficient][1][nibble] = product(coefficient as u8, (nibble as u8) << 4);
        n += 1;
    }
    tables
};

/// Multiplies bit by bit, which is slow.
pub const fn product(mut a: u8, mut b: u8) -> u8 {
    let mut sum = 0;
    while b != 0 {
        sum ^= a * (b & 1);
        a = (a << 1) ^ ((a >> 7) * 0x1d);
        b >>= 1;
    }
    sum
}

/// 2 to the power of `exponent`.
#[inline]
pub fn exp(exponent: usize) -> u8 {
    POWERS[exponent % ORDER]
}

/// The logarithm to base 2. Zero has none and gives 0, so a sum of logarithms skips the factors that are zero.
#[inline]
pub fn log(element: u8) -> usize {
    LOGARITHMS[usize::from(element)].into()
}

/// An implementation of [`Kernel::multiply`] that this CPU can run. All kernels give the same bytes.
#[derive(Clone, Copy, Debug)]
pub struct Kernel {
    name: &'static str,
    /// Needs instructions that [`Kernel::supported`] has detected, and has no other precondition.
    run: unsafe fn(&[Row], &[&[u8]], &mut [&mut [u8]]),
}

impl Kernel {
    /// The fastest kernel comes first, and the portable one last.
    pub fn supported() -> impl Iterator<Item = Kernel> {
        let kernels = [
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("avx2").then_some(Kernel { name: "avx2", run: vector::avx2::multiply }),
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("ssse3")
                .then_some(Kernel { name: "ssse3", run: vector::ssse3::multiply }),
            Some(Kernel { name: "portable", run: portable }),
        ];
        kernels.into_iter().flatten()
    }

    pub fn fastest() -> Kernel {
        Kernel::supported().next().expect("the portable kernel runs everywhere")
    }

    pub fn name(self) -> &'static str {
        self.name
    }

    /// Overwrites each output with the sum of the sources, each multiplied by its coefficient in the output's row.
    pub fn multiply(self, rows: &[Row], sources: &[&[u8]], outputs: &mut [&mut [u8]]) {
        assert!((1..=MAX_SOURCES).contains(&sources.len()), "{} sources", sources.len());
        assert_eq!(rows.len(), outputs.len(), "each output needs one row");
        let length = sources[0].len();
        assert!(sources.iter().all(|source| source.len() == length), "the sources differ in length");
        assert!(outputs.iter().all(|output| output.len() == length), "an output differs in length");
        // SAFETY: only `supported` creates kernels, and it has detected the instructions that `run` needs.
        unsafe { (self.run)(rows, sources, outputs) }
    }
}

fn portable(rows: &[Row], sources: &[&[u8]], outputs: &mut [&mut [u8]]) {
    for (row, output) in rows.iter().zip(outputs) {
        output.fill(0);
        for (&coefficient, source) in row.iter().zip(sources) {
            let [low, high] = &NIBBLES[usize::from(coefficient)];
            let products = high.map(|high| low.map(|low| high ^ low));
            let products = products.as_flattened();
            for (sum, &byte) in output.iter_mut().zip(*source) {
                *sum ^= products[usize::from(byte)];
            }
        }
    }
}
