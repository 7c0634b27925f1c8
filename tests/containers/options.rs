//! The options and the commands that users know from podman.

use super::settings::TRAPS;
use super::{Dock, has, said};
use crate::support::commands::{must, rows, start};
use crate::support::until;
use dunlin_lab::harness::binary_under_test;
use serde_json::json;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn a_service_keeps_its_options_over_a_move_and_a_restart() {
    let it = Dock::new("box-options", "shell");
    let file = it.workshop.file("env", "\u{feff}A=1\r\n# B=2\r\n\r\nC=3\r\n");
    said(&it.run(&words("--rm -v /srv/a:/a -- true")), 0);
    let flags = "--restart on-failure -e C=4 -v /srv/a:/a:ro --tmpfs /scratch -u server -w /tmp --stop-signal USR1 --entrypoint sh";
    it.start(
        &[
            &words(flags)[..],
            &["--env-file", file.to_str().unwrap(), "--", "-c", TRAPS],
        ]
        .concat(),
    );
    let is_ready = || it.lab.dunlin(&words("exec box rm /data/ready")).status.success();
    let look = "echo $(id -u) $HOME $PWD $A$B$C $(touch /a/x 2>&1) $(ls /scratch); touch /scratch/old";
    let fresh = "999 /data /tmp 14 touch: /a/x: Read-only file system";
    until("it is ready", is_ready);
    assert_eq!(it.exec(look), format!("{fresh}\n"));
    must(&it.lab, &words("move box n2"));
    assert_eq!(it.exec(look), format!("{fresh} old\n"));
    assert_eq!(must(&it.lab, &words("exec -u root box id -u")), "0\n");

    has(must(&it.lab, &words("--node n3 restart box")), "box has started again");
    until("it is ready again", is_ready);
    assert_eq!(it.exec(&format!("{look}; cat /data/got")), format!("{fresh}\nUSR1\n"));
    let found = it.inspect();
    assert_eq!(
        json!([
            found["state"],
            found["restarts"],
            found["stop_signal"],
            found["volumes"]
        ]),
        json!(["running", 1, "SIGUSR1", [{"path": "/srv/a", "at": "/a", "read_only": true}]])
    );
    has(said(&it.lab.dunlin(&words("rm box")), 2), "dunlin stop box");
    must(&it.lab, &words("rm --force box"));
    said(&it.lab.dunlin(&words("inspect box")), 3);
    assert_eq!(rows(&it.lab, &["volumes"]).len(), 1);
    assert!(rows(&it.lab, &["ps", "-a"]).iter().all(|it| it["name"] != "box"));
}

#[test]
fn a_replacement_keeps_the_volumes_and_a_failed_one_the_service() {
    let it = Dock::new("box-replace", "shell");
    it.sh("umoci config --image layout:shell --config.volume /data --config.stopsignal KILL");
    let run = |flags: &str| it.run(&words(&format!("-d --name box --restart always --replace {flags}")));
    said(&run("-e V=1 -v /srv/a:/a -- sleep 1000"), 0);
    it.exec("echo own >/data/note; chown 7 /data/note; echo named >/a/note; touch /other");
    let look = || {
        it.lab
            .dunlin(&[
                "exec",
                "box",
                "sh",
                "-c",
                "echo $V $(cat /data/note /a/note; stat -c %u /data/note; ls /other)",
            ])
            .stdout
    };

    has(
        said(&run("--user nobody -- sleep 1000"), 125),
        "the image has no user nobody",
    );
    has(said(&run("--on n2 -- nothing"), 127), "box runs on as it was");
    until("it runs as it was", || look() == b"1 own named 7 /other\n");
    said(&run("--on n3 -e V=2 -- sleep 1000"), 0);
    assert_eq!(look(), b"2 own named 7\n");
    assert_eq!(rows(&it.lab, &["volumes"]).len(), 2);
}

#[test]
fn a_plain_program_takes_a_user_only_from_root() {
    let it = Dock::new("plain-options", "shell");
    let script = "trap 'echo $(id -u) $(id -G) $USER; exit' USR1; echo ready; while sleep 0.1; do :; done";
    let flags = words("--name job --restart always --on n2 -w / --user nobody --stop-signal USR1");
    let pid = start(&it.lab, "n1", &flags, script).to_string();
    until("it is ready", || must(&it.lab, &["logs", &pid]) == "ready\n");
    must(&it.lab, &words("restart job"));
    assert_eq!(must(&it.lab, &["logs", &pid]), "ready\n65534 65534 nobody\n");

    let (binary, lab) = (binary_under_test(), it.lab.name());
    let of_root = "env -i PATH=/usr/bin LANG=C LC_TIME=C TOKEN=secret HOME=/root";
    assert_eq!(
        it.sh(&format!(
            "{of_root} {} --lab {lab} run -w / -u nobody -e A=b env </dev/null | sort",
            binary.display()
        )),
        "A=b\nHOME=/nonexistent\nLANG=C\nLC_TIME=C\nLOGNAME=nobody\nPATH=/usr/bin\nUSER=nobody\n"
    );
    let user = format!(
        "setpriv --reuid 1000 --regid 1000 --clear-groups /proc/self/fd/3 3<{} --lab {lab}",
        binary.display()
    );
    assert_eq!(
        it.sh(&format!("{user} run -w / -u 1000:1000 id -u </dev/null")),
        "1000\n"
    );
    for (line, why) in [
        ("run -w / -u root true", "only root may"),
        ("run -w / -u 1000:0 true", "only root may"),
        ("run -w / -d --replace --name job true", "is called job already"),
        ("inspect job", "there is no program job"),
        ("restart job", "there is no program job"),
        ("rm --force job", "another user's"),
    ] {
        has(it.sh(&format!("! {user} {line} 2>&1 </dev/null")), why);
    }
    assert_eq!(
        rows(&it.lab, &["ps"]).iter().filter(|it| it["name"] == "job").count(),
        1
    );
}
