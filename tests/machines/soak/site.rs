//! The machines are what the other scenarios take them for.

use crate::site::{Machine, Site, UNLIKE};

#[test]
fn the_machines_differ_and_share_only_nfs() {
    let site = Site::installed("site", UNLIKE);
    for fact in ["uname -r", "grep 'model name' /proc/cpuinfo", "cat /etc/machine-id"] {
        let [first, second] = site.both(|machine| machine.must(fact));
        assert_ne!(first, second);
    }
    let [first, second] = site.both(Machine::uptime);
    assert!((first - second).abs() > 1.0, "up for {first} s and {second} s");
    site.both(|machine| {
        assert_eq!(machine.must("ls /sys/class/net"), "eth0\nlo\n");
        machine.must("grep ' /srv nfs4 .*vers=4.2' /proc/mounts");
        machine.must("aa-enabled && systemctl is-system-running --wait || { systemctl --failed; false; }");
    });
    site.n1.must("echo n1 | tee /srv/file >/root/file");
    assert_eq!(site.n2.must("cat /srv/file; stat -c %U /srv/file"), "n1\nnobody\n");
    site.n2.must("test ! -e /root/file");
    site.form_cluster("");
}
