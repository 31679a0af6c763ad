//! Each test of the arithmetic runs on all kernels of this CPU. tests/tests/cluster/isal.rs compares with ISA-L itself.

use super::*;
use base::gf256::product;

/// K, M, and the parity that ISA-L 2.30 computes for the data of `the_format_is_fixed`.
const GOLDEN: [(usize, usize, &str); 6] = [
    (2, 1, "e97c1b4bc7528ad6"),
    (2, 2, "e97c1b4bc7528ad6 2e78274f00bd6509"),
    (3, 2, "ffadc04835ccde1a 38b916ed1b9a9d70"),
    (4, 2, "2b48d11afa384ee4 8f4a01c65e987ab7"),
    (8, 2, "3fb3390dd0c4f35a f9ec554f37750204"),
    (8, 3, "3fb3390dd0c4f35a f9ec554f37750204 55ad5c0a9bfccda5"),
];

fn on_each_kernel(data: usize, parity: usize) -> impl Iterator<Item = Code> {
    Kernel::supported().map(move |kernel| Code { kernel, ..Code::new(data, parity) })
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.0 >> 33) as usize % limit
    }

    fn shuffle<T>(&mut self, items: &mut [T]) {
        for n in 1..items.len() {
            items.swap(n, self.below(n + 1));
        }
    }

    /// Random bytes at a random alignment.
    fn piece(&mut self, length: usize) -> Piece {
        let start = self.below(64);
        Piece { memory: (0..start + length).map(|_| self.below(256) as u8).collect(), start }
    }
}

struct Piece {
    memory: Vec<u8>,
    start: usize,
}

impl Piece {
    fn bytes(&self) -> &[u8] {
        &self.memory[self.start..]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..]
    }
}

fn stripe(code: &Code, length: usize, random: &mut Random) -> Vec<Piece> {
    let mut pieces: Vec<_> = (0..code.data + code.parity).map(|_| random.piece(length)).collect();
    let (data, parity) = pieces.split_at_mut(code.data);
    let data: Vec<_> = data.iter().map(Piece::bytes).collect();
    code.encode(&data, &mut parity.iter_mut().map(Piece::bytes_mut).collect::<Vec<_>>());
    pieces
}

fn check_decode(code: &Code, stripe: &[Piece], from: &[usize], targets: &[usize], random: &mut Random) {
    let length = stripe[0].bytes().len();
    let sources: Vec<_> = from.iter().map(|&n| (n, stripe[n].bytes())).collect();
    let mut pieces: Vec<_> = targets.iter().map(|_| random.piece(length)).collect();
    let mut wanted: Vec<_> = targets.iter().copied().zip(pieces.iter_mut().map(Piece::bytes_mut)).collect();
    code.decode(&sources, &mut wanted);
    for (n, bytes) in wanted {
        assert!(
            bytes == stripe[n].bytes(),
            "{}: fragment {n} from {from:?}, {length} bytes",
            code.kernel.name()
        );
    }
}

#[test]
fn the_format_is_fixed() {
    // The bytes are repeated, because short pieces do not reach the vector instructions.
    const TIMES: usize = 25;
    for (k, m, golden) in GOLDEN {
        let bytes: Vec<u8> = (0..k * 8).map(|n| (n * n * 7 + n * 29 + 1) as u8).collect();
        let data: Vec<_> = bytes.chunks(8).map(|bytes| bytes.repeat(TIMES)).collect();
        let data: Vec<_> = data.iter().map(Vec::as_slice).collect();
        let golden: Vec<_> = golden.split(' ').map(|text| hex::decode(text).unwrap().repeat(TIMES)).collect();
        for code in on_each_kernel(k, m) {
            let mut parity = vec![vec![0xa5; 8 * TIMES]; m];
            code.encode(&data, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>());
            assert_eq!(parity, golden, "{k}+{m} on {}", code.kernel.name());
        }
    }
}

#[test]
fn any_k_fragments_give_all_fragments() {
    let mut random = Random(1);
    for (k, m, _) in GOLDEN {
        for code in on_each_kernel(k, m) {
            for length in [0, 1, 31, 32, 33, 63, 64, 65, 129, 1000 + random.below(1000), 4096, 4099] {
                let stripe = stripe(&code, length, &mut random);
                for set in (0..1u32 << (k + m)).filter(|set| set.count_ones() as usize == k) {
                    let mut all: Vec<_> = (0..k + m).collect();
                    random.shuffle(&mut all);
                    let (from, lost): (Vec<_>, Vec<_>) = all.iter().partition(|&n| set & (1 << n) != 0);
                    let targets = if length < 1000 { &all } else { &lost };
                    check_decode(&code, &stripe, &from, targets, &mut random);
                }
            }
        }
    }
}

#[test]
fn codes_of_all_widths_decode_any_list_of_fragments() {
    let mut random = Random(2);
    for k in 1..MAX_FRAGMENTS {
        for code in (1..=MAX_FRAGMENTS - k).flat_map(|m| on_each_kernel(k, m)) {
            let stripe = stripe(&code, random.below(300), &mut random);
            let mut all: Vec<_> = (0..stripe.len()).collect();
            for count in [0, 1, 2, 3, 4, MAX_FRAGMENTS + 1] {
                random.shuffle(&mut all);
                let targets: Vec<_> = (0..count).map(|_| random.below(all.len())).collect();
                check_decode(&code, &stripe, &all[..k], &targets, &mut random);
            }
        }
    }
}

#[test]
fn kernels_multiply_each_byte_by_each_coefficient() {
    let bytes: Vec<u8> = (0..=255).collect();
    for kernel in Kernel::supported() {
        for &coefficient in &bytes {
            let mut output = [0xa5; 256];
            kernel.multiply(&[[coefficient; _]], &[&bytes], &mut [&mut output]);
            let expected: Vec<_> = bytes.iter().map(|&byte| product(coefficient, byte)).collect();
            assert_eq!(output[..], expected, "{coefficient} on {}", kernel.name());
        }
    }
}

#[test]
fn a_code_can_be_shared_between_threads() {
    fn shared<T: Send + Sync + Clone>() {}
    shared::<Code>();
}

#[test]
fn misuse_panics() {
    let two = || Code::new(2, 1);
    let cases: [(&str, &dyn Fn()); 10] = [
        ("no code 0+1", &|| _ = Code::new(0, 1)),
        ("no code 1+0", &|| _ = Code::new(1, 0)),
        ("no code 14+3", &|| _ = Code::new(14, 3)),
        ("number of fragments", &|| two().encode(&[&[0]], &mut [&mut [0]])),
        ("sources differ", &|| two().encode(&[&[0], &[0, 0]], &mut [&mut [0]])),
        ("output differs", &|| two().encode(&[&[0], &[0]], &mut [&mut [0, 0]])),
        ("number of sources", &|| two().decode(&[(0, &[0])], &mut [])),
        ("source twice", &|| two().decode(&[(1, &[0]), (1, &[0])], &mut [])),
        ("no fragment 3", &|| two().decode(&[(0, &[0]), (3, &[0])], &mut [])),
        ("no fragment 3", &|| two().decode(&[(0, &[0]), (1, &[0])], &mut [(3, &mut [0])])),
    ];
    for (expected, case) in cases {
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(case)).expect_err(expected);
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        assert!(text.is_some_and(|text| text.contains(expected)), "{expected}: {text:?}");
    }
}
