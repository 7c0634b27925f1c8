//! Counts the round trips of tools on n2 that use the files of n1: through a file view, and through the kernel's NFS 4.2.

use crate::site::{ALIKE, Machine, Site};

const TOOLS: [&str; 3] = [
    "python3 -c 'import argparse, json, logging'",
    "git status",
    "make -B part1.o part2.o part3.o part4.o",
];

/// Makes the project of `scripts/bench files`. Packs it with the files that the tools use on this machine.
const PACK: &str = r#"set -e; export PATH=/usr/bin; mkdir project; cd project
for n in $(seq 500); do echo $n >text$n; done
for n in 1 2 3 4; do printf '#include <stdio.h>\nint part%s(void) { return puts(""); }\n' $n >part$n.c; done
git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm a
strace -fz -o ../trace -e %file sh -c 'git status; make part1.o; python3 -c "import argparse, json, logging"'; cd ..
used=$(grep -o '"/\(usr\|lib\)/[^"]*' trace | cut -c2- | xargs realpath -s | sort -u)
tar chf tools.tar --hard-dereference project $(find -L $used -maxdepth 0 -type f)"#;

/// A small call is one TCP segment with data.
const CALLS: &str = r"ss -tinpHO | sed -n 's/.*dunlin-files.*data_segs_out:\([0-9]*\).*/\1/p'";
const CALLS_OF_NFS: &str = "awk '/^rpc/ { print $2 }' /proc/net/rpc/nfs";

/// The calls of the first run, and the fewest of the later ones.
fn count(n2: &Machine, counters: &str, run: impl Fn() -> String) -> (u64, u64) {
    let sum = || -> u64 {
        n2.must(counters)
            .lines()
            .map(|it| it.parse::<u64>().expect("a count"))
            .sum()
    };
    // The count of a connection ends with it.
    let mut runs = (0..6).filter_map(|_| {
        let before = sum();
        run();
        sum().checked_sub(before)
    });
    (runs.next().expect("a first run"), runs.min().expect("a later run"))
}

#[test]
fn warm_caches_save_round_trips() {
    let site = Site::installed("trips", ALIKE);
    let (n1, n2) = (&site.n1, &site.n2);
    site.host
        .must(&format!("cd {}; {PACK}", site.workshop.path("").display()));
    n1.put(&site.workshop.path("tools.tar"), "/root/tools.tar");
    n1.must("tar xf tools.tar -C / --skip-old-files --keep-directory-symlink && git -C /project status");
    n1.write(
        "/etc/exports",
        &format!("/ {}(rw,fsid=0,no_root_squash,no_subtree_check)\n", n2.address()),
    );
    n1.must("systemctl start nfs-server");
    site.form_cluster("");
    n2.until(&format!(
        "mount -t nfs -o vers=4.2 {}:/ /mnt && mount --bind /dev /mnt/dev",
        n1.address()
    ));
    n1.must("dunlin run --on n2 true");
    for tool in TOOLS {
        let nfs = count(n2, CALLS_OF_NFS, || {
            n2.must(&format!("unshare --root /mnt --wd /project {tool}"))
        });
        let own = count(n2, CALLS, || {
            n1.must(&format!("dunlin run --on n2 --cwd /project -- {tool}"))
        });
        println!("round trips of {tool}, first and warm: {own:?}; on NFS: {nfs:?}");
        assert!(0 < own.1 && own.1 < own.0, "{tool}: {own:?}");
    }
}
