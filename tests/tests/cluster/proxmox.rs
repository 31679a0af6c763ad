//! The Proxmox VE plugin, as its package installs it, against a real cluster. The checks are in Perl.

use crate::common::*;
use pstorage_tests::debian::Debian;
use std::process::Command;

const PLUGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../integrations/proxmox");

#[test]
fn the_packaged_plugin_mounts_snapshots_and_clones() {
    // Every Debian has perl, but not its standard modules.
    let perl = match Debian::with(&["perl"]) {
        Ok(perl) => perl,
        Err(why) => return skipped(&why),
    };
    let c = Cluster::new("proxmox");
    c.up_with(&["--mds", "1", "--cs", "1", "--capacity", "1G"]);
    let built = run_command(Command::new(format!("{PLUGIN}/deb.sh")).args(["-o", &c.dir.path("deb")]));
    let (package, root) = (built.ok().lines().next().expect("the package's name"), c.dir.path("root"));
    run_command(Command::new("dpkg-deb").args(["-x", package, &root])).ok();

    let mut test = Command::new("sh");
    test.args([
        "-c",
        &format!("PSTORAGE_ETC=$0 exec {} \"$@\"", perl.command("perl")),
        &c.dir.path("etc"),
        "-T",
    ]);
    let architecture = format!("usr/lib/{}-linux-gnu/perl", std::env::consts::ARCH);
    for dir in ["usr/share/perl", &architecture] {
        test.args(
            std::fs::read_dir(perl.path(dir))
                .unwrap()
                .map(|of| format!("-I{}", of.unwrap().path().display())),
        );
    }
    test.args([
        format!("-I{root}/usr/share/perl5"),
        format!("-I{PLUGIN}/tests/lib"),
        format!("{PLUGIN}/tests/plugin.t"),
    ]);
    let ended = run_command(test.arg(programs()).arg(c.root()));
    unmount_below(&c.dir.0);
    assert!(ended.ok().contains("ok 70 - "), "{}", ended.text);
}
