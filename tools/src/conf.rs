//! `ETC/pstorage.conf`: how `stat` and `top` show the cluster, one `NAME = VALUE` a line.

use shards::input::{self, Line, MILLISECOND, TextFile};
use std::path::Path;

/// Defaults are those of the guide.
#[derive(Clone, PartialEq, Debug)]
pub struct Conf {
    /// No host names.
    pub numeric_addrs: bool,
    pub refresh_ms: u64,
    /// A chunk server with less free space than both is shown as short of space.
    pub freespace_threshold_mb: u64,
    pub freespace_threshold_percent: u64,
    pub mds_sort: Option<String>,
    pub cs_sort: Option<String>,
    pub clnt_sort: Option<String>,
}

impl Default for Conf {
    fn default() -> Self {
        Conf {
            numeric_addrs: false,
            refresh_ms: 1000,
            freespace_threshold_mb: 1024,
            freespace_threshold_percent: 20,
            mds_sort: None,
            cs_sort: None,
            clnt_sort: None,
        }
    }
}

impl Conf {
    /// The defaults where there is no such file.
    ///
    /// # Errors
    /// A sentence that names the file and the line.
    pub fn read(etc: &Path) -> Result<Conf, String> {
        Conf::parse(&TextFile::read_or_empty(&etc.join("pstorage.conf"))?)
    }

    fn parse(file: &TextFile) -> Result<Conf, String> {
        let mut conf = Conf::default();
        file.settings(Line::content, |name, value| conf.set(name, value))?;
        Ok(conf)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let named = |why| format!("{name}: {why}");
        match name {
            "numeric.addrs" => self.numeric_addrs = input::boolean(value).map_err(named)?,
            "refresh.time" => {
                self.refresh_ms = input::duration_in(value, MILLISECOND, 100..=3_600_000).map_err(named)?;
            }
            "freespace.threshold.mb" => {
                self.freespace_threshold_mb = input::size_in(value, 1 << 20).map_err(named)?;
            }
            "freespace.threshold.percent" => {
                let percent = input::number(value.strip_suffix('%').unwrap_or(value)).map_err(named)?;
                if percent > 100 {
                    return Err(format!("{name}: {value} is more than 100 percent"));
                }
                self.freespace_threshold_percent = percent;
            }
            "mds.sort" => self.mds_sort = Some(value.into()),
            "cs.sort" => self.cs_sort = Some(value.into()),
            "clnt.sort" => self.clnt_sort = Some(value.into()),
            _ => {
                return Err(format!(
                    "unknown name '{}'; there are numeric.addrs, refresh.time, freespace.threshold.mb, \
                     freespace.threshold.percent, mds.sort, cs.sort, clnt.sort",
                    input::excerpt(name)
                ));
            }
        }
        Ok(())
    }

    /// Whether a chunk server with that much free space is short of it.
    pub fn short_of_space(&self, total_bytes: u64, free_bytes: u64) -> bool {
        free_bytes < self.freespace_threshold_mb.saturating_mul(1 << 20)
            && u128::from(free_bytes) * 100
                < u128::from(total_bytes) * u128::from(self.freespace_threshold_percent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: impl AsRef<[u8]>) -> Result<Conf, String> {
        Conf::parse(&TextFile::from_bytes("pstorage.conf", text.as_ref().into())?)
    }

    #[test]
    fn a_file_from_another_editor_reads_the_same() {
        let typed = b"\xef\xbb\xbf# Gr\xf6\xdfe\r\nNumeric.Addrs = \"Yes\"\r\nrefresh.time\xa0= 2s \r\n\
                      freespace.threshold.mb = 2GiB\rfreespace.threshold.percent = 10 %";
        let clean =
            "numeric.addrs=1\nrefresh.time=2000\nfreespace.threshold.mb=2048\nfreespace.threshold.percent=10";
        assert_eq!(parse(typed).unwrap(), parse(clean).unwrap());
    }

    #[test]
    fn lines_are_read_or_explained() {
        let conf = parse(
            "# how I like it\n\nrefresh.time = 500\nnumeric.addrs=yes # no names\ncs.sort = free=inv,csid\n",
        )
        .unwrap();
        assert_eq!((conf.refresh_ms, conf.numeric_addrs), (500, true));
        assert_eq!(conf.cs_sort.as_deref(), Some("free=inv,csid"));
        for (bad, why) in [
            ("refresh.time", "line 1: expected NAME = VALUE"),
            ("\nrefresh.time = 5", "line 2: refresh.time: expected milliseconds"),
            ("numeric.addrs = maybe", "expected yes or no"),
            ("colour = red", "unknown name 'colour'"),
            ("freespace.threshold.percent = 101", "more than 100"),
        ] {
            let error = parse(bad).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_server_is_short_of_space_below_both_thresholds() {
        let conf = Conf::default();
        assert!(conf.short_of_space(4 << 30, 512 << 20));
        assert!(!conf.short_of_space(1 << 30, 512 << 20), "half of it is free");
        assert!(!conf.short_of_space(1 << 40, 2 << 30), "2 GB are free");
    }
}
