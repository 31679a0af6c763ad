//! The list of pending requests.

use super::*;

fn listed(rig: &mut Rig) -> Vec<String> {
    let pending = rig.call(|done| Call::Pending { done }).value();
    let line = |p: crate::call::PendingRequest| {
        format!("{} s {} {:?}: {}", p.age.as_secs(), p.kind, p.file.map(|f| f.0), p.waits_for)
    };
    pending.into_iter().map(line).collect()
}

#[test]
fn each_request_is_listed_with_its_age_and_its_waits_until_it_ends() {
    let mut rig = Rig::with_open_file(LeaseMode::Write, opened_with_chunk(1));
    rig.set_size(4096, true);
    rig.write(0, block(), false);
    rig.pass(2 * SECOND);
    rig.write(0, block(), false);
    rig.pass(SECOND);
    rig.ask(MdsRequest::StatFs);
    let expected = [
        "3 s write Some(5): change > data > data of file 5 in its chunk 0: chunk server 1 has not answered",
        "1 s write Some(5): change > lock",
        "0 s call None: stat_fs: the master 10.0.0.1:2510 has not answered",
    ];
    assert_eq!(listed(&mut rig), expected);
    rig.answer(Ok(MdsReply::Done));
    (0..2).for_each(|_| rig.tick_transfers(rig.core.config.io_timeout));
    assert_eq!(listed(&mut rig), [""; 0]);
}
