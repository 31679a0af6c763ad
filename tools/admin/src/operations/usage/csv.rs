//! Usage records as CSV (RFC 4180).

use super::Record;
use wire::usage::records::STALL_CAUSES;

pub const LINE_END: &str = "\r\n";

pub fn head() -> String {
    let causes = STALL_CAUSES.map(|cause| format!("stalled_{cause}_s")).join(",");
    format!(
        "hour,path,id,size_bytes,used_bytes,snapshots_bytes,reads,writes,read_bytes,write_bytes,stalled_s,{causes},complete"
    )
}

pub fn line(record: &Record) -> String {
    let Record { hour, id, size_bytes, used_bytes, snapshots_bytes, stalled_s, complete, .. } = record;
    let Record { reads, writes, read_bytes, write_bytes, .. } = record;
    let path = text_field(&record.path);
    let causes = STALL_CAUSES.map(|cause| record.stalled_s_by_cause[cause].to_string()).join(",");
    format!(
        "{hour},{path},{id},{size_bytes},{used_bytes},{snapshots_bytes},{reads},{writes},{read_bytes},{write_bytes},\
         {stalled_s},{causes},{complete}"
    )
}

/// A spreadsheet reads it as one text, and never as a formula. Control characters are escaped as in all output for
/// people, so that a record is one line, and a name can't command a terminal.
fn text_field(text: &str) -> String {
    let guard = if text.starts_with(['=', '+', '-', '@', '\t', '\r']) { "'" } else { "" };
    let text = format!("{guard}{}", shards::output::one_line(&text.replace('\\', r"\\")));
    // Some spreadsheets also split at semicolons.
    match text.contains([',', '"', ';']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")),
        false => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::usage::records::{RecordKey, UsageRecord};

    #[test]
    fn a_name_stays_one_text() {
        for (name, field) in [
            ("/vms/=a", "/vms/=a"),
            ("=1+1", "'=1+1"),
            ("+1", "'+1"),
            ("-1", "'-1"),
            ("@a", "'@a"),
            ("\t=1", r"'\t=1"),
            ("\r=1", r"'\r=1"),
            ("/a,=1", "\"/a,=1\""),
            ("/a;=1", "\"/a;=1\""),
            ("/a\"b", "\"/a\"\"b\""),
            ("/a\n=1", r"/a\n=1"),
            (r"/a\n=1", r"/a\\n=1"),
            ("/caf\0e9", r"/caf\u0000e9"),
        ] {
            assert_eq!(text_field(name), field);
        }
    }

    #[test]
    fn each_value_stands_below_its_head() {
        let key = RecordKey { hour: 1, path: "/a".into(), file: wire::FileId(5) };
        let mut record =
            UsageRecord { key, size_bytes: 30, used_bytes: 20, snapshots_bytes: 10, ..Default::default() };
        record.activity.requests =
            wire::usage::FileCounts { reads: 1, writes: 2, read_bytes: 3, write_bytes: 4 };
        record.activity.stalled_ms = [1500, 0, 0, 0, 0, 2000, 0, 0];
        let complete = line(&Record::new(record.clone(), 2));
        assert_eq!(complete, "1970-01-01T01:00:00Z,/a,5,30,20,10,1,2,3,4,3.5,1.5,0,0,0,0,2,0,0,true");
        assert_eq!(head().split(',').count(), complete.split(',').count());
        assert_eq!(head().split(',').nth(16), Some("stalled_quota_s"));
        assert!(line(&Record::new(record, 1)).ends_with(",false"));
    }
}
