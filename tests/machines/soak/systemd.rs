//! A node under systemd: the machine changes around the nest, the package is replaced, and the machine shuts down.

use crate::site::{ALIKE, Machine, Site};

/// Writes to NFS all the time, and once more when it is told to end. `$1` names its file.
const WRITER: &str = r#"#!/bin/sh
exec 3>>/srv/$1
trap 'sleep 1; echo farewell >&3; exit 3' TERM
echo ready
while echo line >&3; do sleep 1; done
"#;

fn start_writer(machine: &Machine, name: &str) -> String {
    machine.write("/usr/local/bin/writer", WRITER);
    let pid = machine.must(&format!(
        "dunlin run -d --stay --cwd / -- sh /usr/local/bin/writer {name}"
    ));
    machine.until(&format!("dunlin logs {} | grep ready", pid.trim()));
    pid.trim().to_owned()
}

fn last_line(site: &Site, name: &str) -> String {
    let text = std::fs::read_to_string(site.host.export().join(name)).expect("the writer's file");
    text.lines().last().unwrap_or_default().to_owned()
}

fn group_of_nest(machine: &Machine) -> String {
    machine.must("cat /proc/$(pgrep -x dunlin-init)/cgroup")
}

#[test]
fn the_nest_follows_its_machine_and_ends_before_the_network() {
    let mut site = Site::new("systemd", ALIKE);
    site.both(|machine| machine.must("dpkg -i dunlin.deb"));
    site.form_cluster("birds");
    let (n1, n2) = (&site.n1, &site.n2);
    assert_eq!(
        group_of_nest(n2),
        "0::/system.slice/dunlin-nest.service/dunlin/birds/n2\n"
    );

    // A later mount reaches the nest, and so does its end. The nest's own mounts stay there.
    site.both(|machine| machine.mount_nfs("/srv"));
    n1.must("dunlin run --cwd / -- sh -c 'echo late >/srv/late; mount -t tmpfs own /opt'");
    assert_eq!(n2.must("cat /srv/late"), "late\n");
    n1.must("! mountpoint /opt && mount -t tmpfs later /mnt && dunlin run -- mountpoint /mnt");
    n1.must("umount /mnt && dunlin run -- sh -c '! mountpoint /mnt'");

    // The nest keeps its own names when the machine's files are replaced, and gets the new ones.
    n1.must("sed -i '$a 10.99.0.254 third' /etc/hosts");
    n1.until("dunlin run -- getent hosts third n2.dunlin.internal");
    n1.must("echo nameserver 127.0.0.53 >/etc/resolv.new && mv /etc/resolv.new /etc/resolv.conf");
    n1.until("dunlin run -- grep 169.254.67.53 /etc/resolv.conf");

    // A disk with `nofail` comes before the programs, and goes after them.
    n1.must("echo 'disk /media tmpfs nofail 0 0' >>/etc/fstab && systemctl daemon-reload && mount /media");
    n1.must("systemctl show -p After dunlin-nest | grep -w media.mount");

    // Neither an upgrade nor a restart of a unit ends a program.
    let writer = start_writer(n2, "writer");
    n2.must("dpkg -i dunlin.deb && ! systemctl restart dunlin-nest && systemctl stop dunlin && systemctl start dunlin");
    site.until_both_are_up();
    n2.must(&format!("dunlin ps | grep '^ *{writer} '"));

    // A guest that must stay ends with n2, and its home learns how. Other programs leave n2, and run on.
    let sleep = "dunlin run -d --stay --cwd / -- sleep 10000";
    let [guest, emigrant] = site.both(|machine| machine.must(sleep).trim().to_owned());
    n1.must(&format!("dunlin move {guest} n2 && dunlin move {emigrant} n1"));
    n2.must("dunlin run -d --name leaver --cwd /srv -- sleep 10000");
    n2.power_off();
    n1.must("dunlin ps | grep ' n1 .*leaver'");
    // One node of two cannot call the other dead, so it cannot know that the run has no process there.
    assert_eq!(n1.does("dunlin stop leaver").code, 5);
    n1.must("! dunlin ps | grep leaver");
    assert_eq!(last_line(&site, "writer"), "farewell", "{}", n2.console());
    assert_eq!(n1.does(&format!("dunlin wait {guest}")).code, 128 + 15);

    site.n2.power_on(&site.host, ALIKE[1]);
    site.until_both_are_up();
    site.n1.until(&format!("dunlin ps | grep '^ *{emigrant} .* n1 '"));
    assert_eq!(site.n2.must("dunlin run -- cat /srv/late"), "late\n");

    // The unit of the metrics makes its token, and serves whoever has it.
    site.n1.must("systemctl start dunlin-web");
    site.n1.until(
        r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/9117
           printf "GET /metrics HTTP/1.0\r\nAuthorization: Bearer $(cat /etc/dunlin/web-token)\r\n\r\n" >&3
           grep ^dunlin_node_up <&3'"#,
    );

    // The package stays while its node is the home of a program.
    let refused = site.n2.does("dpkg -r dunlin");
    assert!(
        refused.code != 0 && refused.said.contains(&emigrant),
        "{}",
        refused.said
    );
    site.n1.must(&format!("dunlin kill {emigrant}"));
    site.n2.until("dpkg -r dunlin");
    site.n2
        .until("test ! -e /sys/fs/cgroup/system.slice/dunlin-nest.service");
    assert_eq!(site.n2.must("systemctl --failed --no-legend"), "");
}

/// An earlier release has made its nests outside of every unit, as a daemon does that is started by hand.
#[test]
fn a_nest_outside_the_unit_survives_an_upgrade_and_ends_in_order() {
    let site = Site::installed("outside-unit", ALIKE);
    let n1 = &site.n1;
    n1.must("mv /lib/systemd/system/dunlin-nest.service . && systemctl daemon-reload && dunlin cluster init birds");
    n1.until("dunlin nodes");
    let writer = start_writer(n1, "writer");
    n1.must("dpkg -i dunlin.deb");
    n1.until(&format!("dunlin ps | grep '^ *{writer} '"));
    assert_eq!(group_of_nest(n1), "0::/dunlin/birds/n1\n");

    // The limits of a nest hold in the unit, too.
    let n2 = &site.n2;
    n2.must("dunlin cluster init others");
    n2.until("dunlin nodes");
    n2.must("dunlin node --end && sed -i '/^.limits]/a memory_bytes = 536870912' /etc/dunlin/node.toml");
    n2.must("systemctl restart dunlin");
    n2.until("dunlin nodes");
    let limit = n2.must("cat /sys/fs/cgroup/system.slice/dunlin-nest.service/dunlin/others/n2/memory.max");
    assert_eq!(limit, "536870912\n");

    // So do those of a run, also after systemd has looked at its groups again.
    n2.must("dunlin run -d --memory 16M --cpus 0.5 sleep 1000 && systemctl daemon-reload && systemctl restart dunlin");
    n2.until("dunlin nodes");
    let limits =
        n2.must("(cd /sys/fs/cgroup$(cut -d: -f3 /proc/$(pgrep -fx 'sleep 1000')/cgroup) && cat cpu.max memory.max)");
    assert_eq!(limits, "5000 10000\n16777216\n");
    n2.must(
        "dunlin run --memory 16M dd if=/dev/zero of=/dev/null bs=64M count=1 2>&1 </dev/null | grep 'memory limit'",
    );

    n1.power_off();
    assert_eq!(last_line(&site, "writer"), "farewell", "{}", n1.console());
}
