//! A container between machines with unlike kernels and disks of their own.

use crate::site::{Site, UNLIKE};

#[test]
fn a_container_moves_between_kernels_and_outlives_its_first_machine() {
    let site = Site::new("containers", UNLIKE);
    let [work, tools] = ["", "tools.tar"].map(|name| site.workshop.path(name));
    // The machines get this one's tools, and keep the libraries that they have.
    site.host.must(&format!(
        "set -e; cd {}; {}/../scripts/make-image layout nginx; tools=$(which crun skopeo umoci)
         tar chf tools.tar layout $tools /usr/share/containers/seccomp.json /etc/containers/policy.json --hard-dereference \
           $(ldd $tools | awk '$3 ~ /^\\// {{ print \"/usr\" $3 }}' | sort -u)",
        work.display(), env!("CARGO_MANIFEST_DIR")));
    site.both(|machine| {
        machine.put(&tools, "/root/tools.tar");
        machine.must("dpkg -i dunlin.deb && tar xf tools.tar --skip-old-files -C /");
    });
    site.form_cluster("");
    site.n1
        .must("dunlin run -d --name web -p 80:80 --image oci:/layout:nginx");
    let look = "dunlin exec web sh -c 'exec 2>&1; wget -qO- 127.0.0.1 && pidof nginx && cat /proc/1/attr/current /proc/self/attr/current && wc -c /proc/1/root/proc/kcore && ! echo >/proc/1/root/proc/sys/kernel/hostname'";
    site.n1.until("[ $(pgrep -cx nginx) = 3 ]");
    let before = site.n1.until(look);
    assert!(
        before.contains("hello\n") && before.contains("0 /proc") && before.contains("Read-only"),
        "{before}"
    );
    assert_eq!(before.matches("dunlin-container-1 (enforce)").count(), 2, "{before}");
    for node in ["n2", "n1"] {
        site.n1.must(&format!("dunlin move web {node}"));
        assert_eq!(site.n1.must(look), before, "on {node}");
    }
    site.n1.must("timeout 380 dunlin drain n1");
    site.n1.power_off();
    assert_eq!(
        site.host
            .must(&format!("curl -sm 200 --noproxy '*' {}", site.n2.address())),
        "hello\n"
    );
}

#[test]
fn the_sandbox_of_a_user_moves_between_kernels_and_stays_closed() {
    let site = Site::new("sandbox", UNLIKE);
    site.both(|machine| drop(machine.must("dpkg -i dunlin.deb && useradd -m -u 1500 carol")));
    site.form_cluster("");
    site.n1.must(
        "cd /home/carol; mkdir hidden; touch hidden/file
         echo 'mount -t tmpfs none hidden; while sleep 1; do
           echo $$ $(id -u) $(cat /proc/self/uid_map; ls hidden; grep -c : /proc/net/dev; cat /etc/shadow 2>&1) >next; mv next seen; done' >program
         runuser -u carol -- dunlin run -d --name box -- unshare -Urnpf --mount-proc sh program",
    );
    for node in ["n2", "n1", "n2"] {
        site.n1.until("test -e /home/carol/seen");
        site.n1.must(&format!("dunlin move box {node}"));
        // The first may have been written before the move.
        site.n1.until("rm /home/carol/seen");
        site.n1.until("rm /home/carol/seen");
        let seen = site.n1.until("cat /home/carol/seen");
        assert_eq!(
            seen.trim(),
            "1 0 0 1500 1 1 cat: /etc/shadow: Permission denied",
            "on {node}"
        );
    }
}
