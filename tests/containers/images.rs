//! Where images come from, and what bad ones leave behind.

use super::{Dock, has, said};
use crate::support::commands::{must, rows};
use crate::support::outside::{Outside, PYTHON};
use crate::support::{program, until};
use dunlin_lab::harness::binary_under_test;

fn store(it: &Dock) -> String {
    format!("{}/n1.disk/images", it.lab.layout().disk_dir().display())
}

#[test]
fn archives_are_read_and_bad_layers_are_named() {
    let it = Dock::new("box-layers", "shell");
    it.sh(
        "umoci config --image layout:shell --tag arm --architecture arm64
        echo x >file; tar -Pcf outside --transform 's|^|../../|' file
        truncate -s 500M zeros; tar cf endless zeros
        truncate -s 70M zeros; head -c 1M /dev/urandom >>zeros; tar cf again zeros; umoci tag --image layout:shell again
        for _ in 1 2 3 4 5; do umoci raw add-layer --image layout:again again; done; rm again
        ln -s $PWD link; tar cf linked link; tar -rf linked --transform 's|^|link/planted-|' file
        for it in outside endless linked; do umoci raw add-layer --image layout:shell --tag $it $it; rm $it; done
        for it in oci docker; do skopeo copy oci:layout:shell $it-archive:$it.tar; done; head -c 9999 oci.tar >cut.tar",
    );
    let named = |kind: &str, rest: &str| format!("{kind}:{}", it.workshop.path(rest).display());
    let run = |image: &str| it.lab.dunlin(&["run", "--rm", "--image", image, "--", "echo", "runs"]);
    for (image, why) in [
        (named("oci", "layout:arm"), "it is for linux/arm64"),
        (
            named("oci", "layout:outside"),
            "a layer points outside its directory: ../../file",
        ),
        (named("oci", "layout:endless"), "it unpacks to more than 256 MiB"),
        (named("oci", "layout:again"), "it unpacks to more than"),
        (named("oci", "layout:missing"), "hint: name a registry's image"),
        (named("oci-archive", "cut.tar"), "the image is damaged"),
    ] {
        has(said(&run(&image), 125), why);
        assert_eq!(it.sh(&format!("ls -A {}", store(&it))), "", "{image}");
    }
    let pull = format!(
        "{} --lab {} images pull {}",
        binary_under_test().display(),
        it.lab.name(),
        it.image
    );
    let full = it.sh(&format!(
        "unshare -m sh -c 'mount -t tmpfs -o size=1500k none {0}; {pull} 2>&1; echo $? [$(ls -A {0})]'",
        store(&it)
    ));
    assert!(full.contains("hint: make room") && full.ends_with("1 []\n"), "{full}");

    for image in [
        named("oci-archive", "oci.tar"),
        named("docker-archive", "docker.tar"),
        named("oci", "layout:linked"),
    ] {
        has(said(&run(&image), 0), "runs\n");
        assert_eq!(rows(&it.lab, &["images"])[0]["names"][0], *image);
        must(&it.lab, &["images", "rm", &image]);
        said(&it.lab.dunlin(&["images", "rm", &image]), 3);
    }
    assert!(!it.workshop.path("planted-file").exists());
}

#[test]
fn a_registry_is_asked_once_and_its_faults_are_named() {
    let it = Dock::new("box-registry", "shell");
    let (address, home) = (it.lab.layout().client().0, it.workshop.path("").display().to_string());
    let settings = format!(
        "{{version: 0.1, log: {{level: error, accesslog: {{disabled: true}}}}, http: {{addr: ':5000'}}, storage: {{filesystem: {{rootdirectory: {home}/registry}}}}}}"
    );
    let registry = Outside::start(
        &it.lab,
        &[
            "env",
            "OTEL_TRACES_EXPORTER=none",
            "docker-registry",
            "serve",
            it.workshop.file("registry.yml", &settings).to_str().unwrap(),
        ],
    );
    let mut bad = Outside::start(
        &it.lab,
        &[
            "env",
            "-i",
            PYTHON,
            program("bad_registry.py").to_str().unwrap(),
            "5001",
            &format!("{address}:5000"),
        ],
    );
    assert_eq!(bad.line(), "ready");
    it.sh("mkdir -p .config/containers .docker");
    it.workshop.file(
        ".config/containers/registries.conf",
        &[5000, 5001]
            .map(|port| format!("[[registry]]\nlocation = '{address}:{port}'\ninsecure = true\n"))
            .concat(),
    );
    let on_n1 = |line: String| {
        it.lab
            .node("n1")
            .exec(&["env", "-i", &format!("HOME={home}"), "PATH=/usr/bin", "sh", "-c", &line])
    };
    until("the registry has it", || {
        on_n1(format!("skopeo copy {} docker://{address}:5000/shell", it.image))
            .status
            .success()
    });
    let run = |name: &str| {
        on_n1(format!(
            "{} --lab {} run --rm --image {address}:{name} -- echo runs",
            binary_under_test().display(),
            it.lab.name()
        ))
    };
    for (name, why) in [
        ("private", "log in as root"),
        ("limited", "limits its rate"),
        ("cut", "was cut"),
        ("wrong", "is damaged"),
    ] {
        has(said(&run(&format!("5001/{name}")), 125), why);
        assert_eq!(it.sh(&format!("ls -A {}", store(&it))), "", "{name}");
    }
    for file in [".docker/config.json", ".config/containers/auth.json"] {
        it.sh(&format!("mkdir -p $(dirname {file})"));
        let file = it.workshop.file(
            file,
            &format!(r#"{{"auths": {{"{address}:5001": {{"auth": "bWU6c2VjcmV0"}}}}}}"#),
        );
        has(said(&run("5001/private"), 0), "runs\n");
        must(&it.lab, &["images", "rm", &format!("{address}:5001/private")]);
        std::fs::remove_file(file).unwrap();
    }
    has(said(&run("5000/shell"), 0), "Copying blob");
    assert_eq!(
        rows(&it.lab, &["images"])[0]["names"][0],
        format!("{address}:5000/shell:latest")
    );

    // n2 gets the first release by a move, and must not start that after the update.
    let name = format!("{address}:5000/shell");
    must(
        &it.lab,
        &[
            "--node", "n1", "run", "-d", "--name", "box", "--image", &name, "--", "sleep", "1000",
        ],
    );
    must(&it.lab, &["move", "box", "n2"]);
    it.sh("umoci config --image layout:shell --config.env RELEASE=2");
    said(&on_n1(format!("skopeo copy {} docker://{name}", it.image)), 0);
    let dunlin = format!("{} --lab {}", binary_under_test().display(), it.lab.name());
    said(
        &on_n1(format!("{dunlin} --node n1 images pull docker://{name}:latest")),
        0,
    );
    drop(registry);
    for node in ["n1", "n2", "n3"] {
        let release = [
            "--node",
            node,
            "run",
            "--rm",
            "--image",
            &name,
            "--",
            "sh",
            "-c",
            "echo $RELEASE",
        ];
        assert_eq!(said(&it.lab.dunlin(&release), 0), "2\n", "on {node}");
    }
}

#[test]
fn a_name_that_was_stored_as_it_was_typed_is_found_unless_two_images_have_it() {
    let dock = Dock::new("box-old-names", "shell");
    let store_as = |name: &str| {
        let id = must(&dock.lab, &["--node", "n1", "images", "pull", &dock.image]);
        let file = format!("{}/{}/image.json", store(&dock), id.trim());
        dock.sh(&format!("sed -i 's|{}|{name}|' {file}", dock.image));
    };
    let run = || {
        dock.lab.dunlin(&[
            "--node",
            "n1",
            "run",
            "--rm",
            "--image",
            "localhost/app:latest",
            "--",
            "true",
        ])
    };
    store_as("localhost/app");
    said(&run(), 0);
    dock.sh("umoci config --image layout:shell --config.env RELEASE=2");
    store_as("docker://localhost/app");
    has(said(&run(), 125), "it could mean the image");
}

#[test]
fn a_service_starts_with_its_changes_after_the_images_were_copied() {
    let dock = Dock::new("box-copied", "shell");
    dock.start(&["--restart", "always", "--", "sleep", "1000"]);
    dock.exec("echo more >>/etc/group; rm /bin/ls; echo new >/data/new; sync");
    dock.sh(&format!(
        "cp -a {0} {0}.new; mv {0} {0}.old; mv {0}.new {0}; sync -f {0}",
        store(&dock)
    ));
    must(&dock.lab, &["lab", "off", "n1"]);
    must(&dock.lab, &["lab", "on", "n1"]);
    until("it runs again", || {
        dock.lab.dunlin(&["exec", "box", "true"]).status.success()
    });
    assert_eq!(
        dock.exec("test ! -e /bin/ls; tail -1 /etc/group; cat /data/new"),
        "more\nnew\n"
    );
}

#[test]
fn a_layer_goes_to_a_node_once_and_a_damaged_one_is_not_kept() {
    const LAYER: u64 = 8 << 20;
    let it = Dock::new("box-follows", "shell");
    it.sh(&format!(
        "head -c {LAYER} /dev/urandom >large; tar cf layer large; umoci raw add-layer --image layout:shell layer
        touch small; tar cf layer small; umoci raw add-layer --image layout:shell --tag shell2 layer"
    ));
    let received = || {
        let devices: Vec<serde_json::Value> =
            serde_json::from_slice(&it.lab.node("n2").exec(&["ip", "-j", "-s", "link"]).stdout).unwrap();
        devices
            .iter()
            .map(|it| it["stats64"]["rx"]["bytes"].as_u64().unwrap())
            .sum::<u64>()
    };
    let send = |name: &str, node: &str, count: usize| {
        must(&it.lab, &["move", name, node]);
        until("its files have followed", || {
            rows(&it.lab, &["volumes"])
                .iter()
                .filter(|it| it["node"] == node)
                .count()
                == count
        });
    };
    it.start(&["--", "sleep", "1000"]);
    let sum = it.exec("echo more >>/large; rm /etc/group; md5sum /large");
    must(
        &it.lab,
        &[
            "--node",
            "n1",
            "run",
            "-d",
            "--name",
            "other",
            "--image",
            &format!("{}2", it.image),
            "--",
            "sleep",
            "1000",
        ],
    );
    let before = received();
    send("box", "n2", 1);
    send("other", "n2", 2);
    assert!(
        (LAYER..2 * LAYER).contains(&(received() - before)),
        "{}",
        received() - before
    );
    let images = |node| rows(&it.lab, &["--node", node, "images"]);
    assert_eq!(images("n2"), images("n1"));
    it.sh(&format!(
        "for it in $(find {}/*/layout -size +4M); do echo damage | dd of=$it conv=notrunc seek=9; done",
        store(&it).replace("n1.disk", "n2.disk")
    ));
    send("box", "n3", 1);
    assert_eq!(
        it.sh(&format!("ls -A {}", store(&it).replace("n1.disk", "n3.disk"))),
        ""
    );
    assert_eq!(it.exec("test ! -e /etc/group; md5sum /large"), sum);
}

#[test]
fn a_layer_may_end_with_the_last_byte_of_its_last_file() {
    let it = Dock::new("box-unpadded", "shell");
    it.sh("echo note >note; tar cf whole.tar note; head -c 517 whole.tar >cut.tar; umoci raw add-layer --image layout:shell cut.tar");
    has(said(&it.run(&["--", "cat", "/note"]), 0), "note\n");
}
