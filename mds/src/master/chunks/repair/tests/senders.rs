//! All in-sync replicas send in a rebuild.

use super::*;

/// 30 disks on ten hosts, whose chunks are led by the first of their servers, as if few hosts had guests.
fn led_by_few(fill: impl FnOnce(&mut Bench)) -> (Bench, Vec<CsId>) {
    let (mut b, cs) = Bench::of_today(30, 3);
    b.balance_margin = 0.0;
    b.fill_iterations = 10;
    fill(&mut b);
    let lead = |view: ChunkView| {
        let action = SetAction::Lead { cs: view.in_sync().min().unwrap() };
        SetChange { chunk: view.chunk, epoch: view.epoch, action }
    };
    b.change(b.views().into_iter().map(lead).collect());
    (b, cs)
}

/// The servers that share chunks with this one.
fn partners(b: &Bench, cs: CsId) -> usize {
    let views = b.views();
    let shared = views.iter().filter(|view| view.role_of(cs).is_some());
    shared.flat_map(ChunkView::in_sync).collect::<BTreeSet<_>>().len() - 1
}

#[test]
fn the_busiest_of_30_disks_sends_at_most_twice_the_mean() {
    let (mut b, cs) = led_by_few(|b| _ = b.placed_file("disk", 9000));
    let lost = cs[29];
    let held = b.state.chunks().replica_count(lost) as usize;
    let sharers = partners(&b, lost);
    let mut led = BTreeMap::<CsId, usize>::new();
    for view in b.views().iter().filter(|view| view.role_of(lost).is_some()) {
        *led.entry(view.primary().unwrap()).or_default() += 1;
    }
    let sent = b.rebuild(lost).by_sender;
    let [most_led, most_sent] = [&led, &sent].map(|counts| *counts.values().max().unwrap());
    println!("{held} replicas, {sharers} sharers: {} led up to {most_led}; {sent:?}", led.len());
    assert!(most_led * sharers > 2 * held, "the primaries alone would not do");
    assert_eq!((sent.len(), sent.values().sum::<usize>()), (sharers, held));
    assert!(most_sent * sharers <= 2 * held, "{sent:?}");
}

#[test]
fn a_family_changes_its_sender_as_a_whole() {
    let (mut b, cs) = led_by_few(|b| {
        for disk in 0..80 {
            let mut file = b.placed_file(&format!("disk{disk}"), 16);
            for _ in 0..3 {
                b.close(file);
                file = b.guest(file);
            }
        }
    });
    let lost = cs[29];
    let families = b.state.chunks().replica_count(lost) as usize / 4;
    let on_lost = b.views().into_iter().filter(|view| view.role_of(lost).is_some());
    let primaries: BTreeSet<CsId> = on_lost.filter_map(|view| view.primary()).collect();
    let copies = b.rebuild(lost);
    assert_eq!((copies.without_extent_source, copies.before_original), (families, 0));
    assert!(copies.by_sender.len() > primaries.len(), "{copies:?}");
}

#[test]
fn leads_come_to_rest_while_no_copy_can_begin() {
    let (mut b, cs) = led_by_few(|b| _ = b.placed_file("disk", 1500));
    b.limits.to_server = 0;
    b.disconnect(cs[29]);
    b.drain(cs[29], true);
    assert!(b.iterations(200) > 0);
    assert_eq!((b.iterations(200), b.copies()), (0, 0));
}

#[test]
fn a_server_that_has_failed_to_fill_another_gets_no_lead() {
    for (has_failed, senders) in [(false, 2), (true, 1)] {
        let (mut b, cs) = Bench::of_today(4, 1);
        b.fill_iterations = 10;
        b.file("disk", &vec![cs[..3].to_vec(); 100]);
        if has_failed {
            b.repair.could_not_fill(cs[1], cs[3], b.now);
        }
        assert_eq!(b.rebuild(cs[2]).by_sender.len(), senders);
    }
}
