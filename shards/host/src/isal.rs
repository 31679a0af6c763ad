//! Intel's ISA-L, loaded at run time. Tests and a benchmark compare the crate `erasure` with it; no shipped program
//! calls this module.

use std::ffi::{CStr, CString, c_int, c_void};
use std::mem::transmute;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The file that Debian's package `libisal2` installs.
pub const LIBRARY: &str = "libisal.so.2";

const MAX_ROWS: usize = 16;

type Cauchy = unsafe extern "C" fn(*mut u8, c_int, c_int);
type Invert = unsafe extern "C" fn(*mut u8, *mut u8, c_int) -> c_int;
type InitTables = unsafe extern "C" fn(c_int, c_int, *const u8, *mut u8);
type Encode = unsafe extern "C" fn(c_int, c_int, c_int, *const u8, *const *const u8, *const *mut u8);

pub struct Isal {
    cauchy: Cauchy,
    invert: Invert,
    init_tables: InitTables,
    encode: Encode,
}

impl Isal {
    /// `path` must name ISA-L 2. The library stays loaded until the process exits.
    pub fn load(path: &Path) -> Result<Isal, String> {
        let name = CString::new(path.as_os_str().as_bytes()).map_err(|e| e.to_string())?;
        // SAFETY: the name ends with a zero, and loading ISA-L has no effect on the rest of the process.
        let library = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_NOW) };
        if library.is_null() {
            return Err(format!("{} can't be loaded", path.display()));
        }
        let find = |symbol: &CStr| {
            // SAFETY: the library is open, and the symbol ends with a zero.
            let address = unsafe { libc::dlsym(library, symbol.as_ptr()) };
            if address.is_null() { Err(format!("{} has no {symbol:?}", path.display())) } else { Ok(address) }
        };
        // SAFETY: the types are those that erasure_code.h declares for these functions.
        unsafe {
            Ok(Isal {
                cauchy: transmute::<*mut c_void, Cauchy>(find(c"gf_gen_cauchy1_matrix")?),
                invert: transmute::<*mut c_void, Invert>(find(c"gf_invert_matrix")?),
                init_tables: transmute::<*mut c_void, InitTables>(find(c"ec_init_tables")?),
                encode: transmute::<*mut c_void, Encode>(find(c"ec_encode_data")?),
            })
        }
    }

    /// The generator matrix: a row of `data` coefficients for each fragment.
    pub fn matrix(&self, data: usize, parity: usize) -> Vec<Vec<u8>> {
        assert!((1..=MAX_ROWS).contains(&data) && parity <= MAX_ROWS - data);
        let mut matrix = vec![0; (data + parity) * data];
        // SAFETY: the matrix has as many rows and columns as the call fills.
        unsafe { (self.cauchy)(matrix.as_mut_ptr(), (data + parity) as c_int, data as c_int) };
        matrix.chunks(data).map(<[u8]>::to_vec).collect()
    }

    /// The rows that give each data fragment from the fragments with the numbers in `sources`.
    pub fn inverse(&self, matrix: &[Vec<u8>], sources: &[usize]) -> Vec<Vec<u8>> {
        let size = sources.len();
        let mut square: Vec<u8> = sources.iter().flat_map(|&n| matrix[n].clone()).collect();
        assert!(size <= MAX_ROWS && square.len() == size * size);
        let mut inverse = vec![0; size * size];
        // SAFETY: both matrices have `size` rows and columns.
        let status = unsafe { (self.invert)(square.as_mut_ptr(), inverse.as_mut_ptr(), size as c_int) };
        assert_eq!(status, 0, "the matrix is singular");
        inverse.chunks(size).map(<[u8]>::to_vec).collect()
    }

    /// Prepares to multiply these sources by `rows`, so that a benchmark can time the library's call alone.
    pub fn prepare<'a>(
        &self,
        rows: &[Vec<u8>],
        sources: &[&'a [u8]],
        outputs: Vec<&'a mut [u8]>,
    ) -> Product<'a> {
        let length = sources[0].len();
        assert!(sources.len() <= MAX_ROWS && (1..=MAX_ROWS).contains(&rows.len()));
        assert!(rows.len() == outputs.len() && rows.iter().all(|row| row.len() == sources.len()));
        assert!(sources.iter().all(|s| s.len() == length) && outputs.iter().all(|o| o.len() == length));
        let coefficients = rows.concat();
        let mut tables = vec![0; 32 * coefficients.len()];
        let (columns, rows) = (sources.len() as c_int, rows.len() as c_int);
        // SAFETY: there are `columns * rows` coefficients, and 32 bytes of tables for each.
        unsafe { (self.init_tables)(columns, rows, coefficients.as_ptr(), tables.as_mut_ptr()) };
        Product {
            encode: self.encode,
            length: length.try_into().expect("the length fits an int"),
            tables,
            sources: sources.iter().map(|source| source.as_ptr()).collect(),
            outputs: outputs.into_iter().map(<[u8]>::as_mut_ptr).collect(),
            borrowed: std::marker::PhantomData,
        }
    }
}

/// The arguments of one call of `ec_encode_data`.
pub struct Product<'a> {
    encode: Encode,
    length: c_int,
    tables: Vec<u8>,
    sources: Vec<*const u8>,
    outputs: Vec<*mut u8>,
    borrowed: std::marker::PhantomData<&'a mut [u8]>,
}

impl Product<'_> {
    /// Overwrites the outputs `times` times.
    pub fn run(&mut self, times: usize) {
        let (columns, rows) = (self.sources.len() as c_int, self.outputs.len() as c_int);
        let (tables, sources, outputs) = (self.tables.as_ptr(), self.sources.as_ptr(), self.outputs.as_ptr());
        for _ in 0..times {
            // SAFETY: `prepare` has checked the counts and the lengths, and the slices are still borrowed.
            unsafe { (self.encode)(self.length, columns, rows, tables, sources, outputs) };
        }
    }
}
