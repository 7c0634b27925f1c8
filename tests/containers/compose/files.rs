//! What a compose file can say, and how people write it.

use super::{Dock, Stack, directories, has, said, volume_names};
use crate::support::commands::must;

#[test]
fn a_file_from_windows_gives_the_values_that_compose_gives() {
    let dock = Dock::new("compose-habits", "shell");
    let text = "\u{feff}version: '3.8'
x-common: &common
  image: IMAGE
  command: sleep 1000
  stop_signal: SIGKILL
services:
  app:
    <<: *common
    env_file: app.env
    environment:
      PASSWORD: pa$$word
      QUOTED: \"it's a \\\"b\\\" = c\"
      FROM_ENV: ${FROM_ENV}
      FALLBACK: ${UNSET:-grüß}
      NUMBER: 8080
      EMPTY: ''
      LINES: |
        one
        two
";
    let stack = Stack::new(&dock, "habits", &text.replace('\n', "\r\n"));
    stack.write(".env", "\u{feff}FROM_ENV='a$b c'\r\n");
    stack.write("app.env", "# a comment\r\nOF_FILE=\"x y\"\r\n");
    stack.up(&[]);
    let printed = stack.exec(
        "app",
        r#"printf '%s|' "$PASSWORD" "$QUOTED" "$FROM_ENV" "$FALLBACK" "$NUMBER" "${EMPTY-unset}" "$LINES" "$OF_FILE""#,
    );
    assert_eq!(printed, "pa$word|it's a \"b\" = c|a$b c|grüß|8080||one\ntwo\n|x y|");

    let inspect = |words: &[&str]| must(&dock.lab, &[&["inspect", "habits-app"], words].concat());
    assert!(!inspect(&[]).contains("pa$word"));
    assert!(!stack.up(&["--dry-run", "--force-recreate"]).contains("pa$word"));
    has(inspect(&["--show-secrets"]), "PASSWORD=pa$word");
}

#[test]
fn each_unsupported_key_is_named_and_nothing_starts() {
    let dock = Dock::new("compose-refusals", "shell");
    let text = "
services:
  fine: {IDLE, volumes: [data:/data]}
  agent: {IDLE, privileged: true, volumes: [/var/run/docker.sock:/var/run/docker.sock], cap_add: [SYS_ADMIN]}
  web: {IDLE, deploy: {replicas: 3}, security_opt: ['seccomp=strict.json'], ports: ['80'], userns_mode: host}
volumes: {data: {driver_opts: {type: nfs}}}";
    let stack = Stack::new(&dock, "odd", text);
    let told = said(&stack.call(&["up", "-d"]), 4);
    for part in [
        "service agent: privileged",
        "service agent: volumes./var/run/docker.sock",
        "CAP_SYS_ADMIN",
        "service web: deploy.replicas",
        "service web: security_opt: seccomp=strict.json",
        "service web: ports.80",
        "service web: userns_mode",
        "volumes.data.driver_opts",
    ] {
        has(told.clone(), part);
    }

    stack.write(
        "compose.yaml",
        "services: {a: {IDLE, ports: ['80:80']}, b: {IDLE, ports: ['80:81']}}",
    );
    has(said(&stack.call(&["up", "-d"]), 4), "port 80 is taken by the service a");
    stack.write(
        "compose.yaml",
        "services: {a: {IDLE}, b: {IDLE, secrets: [key]}}\nsecrets: {key: {file: lost}}",
    );
    has(said(&stack.call(&["up", "-d"]), 2), "lost cannot be copied");
    stack.write("compose.yaml", "services:\n\tapp: {IDLE}");
    has(said(&stack.call(&["up", "-d"]), 2), "Compose cannot read");
    assert_eq!(
        (dock.lab.ps(), directories(&dock), volume_names(&dock)),
        (vec![], String::new(), vec![])
    );
}

#[test]
fn files_limits_and_rights_hold_after_a_drain() {
    let dock = Dock::new("compose-keys", "shell");
    let text = "
services:
  app:
    {IDLE, init: true, restart: always, hostname: counter, user: server, group_add: [44], read_only: true, tmpfs: [/scratch],
     volumes: ['./app.conf:/etc/app.conf:ro', './site:/srv/site:ro'],
     secrets: [key, {source: token, uid: '999', mode: 0400}], configs: [{source: motd, target: /etc/motd}],
     ulimits: {nofile: {soft: 1111, hard: 2222}}, mem_limit: 64m, pids_limit: 50, extra_hosts: ['old:192.0.2.7'],
     cap_drop: [ALL], cap_add: [NET_BIND_SERVICE], security_opt: ['no-new-privileges:true'], sysctls: {net.core.somaxconn: 777}}
secrets: {key: {file: key}, token: {environment: TOKEN}}
configs: {motd: {content: 'hello $$USER '}}";
    let stack = Stack::new(&dock, "keys", text);
    for (file, content) in [
        ("app.conf", "conf "),
        ("site/a/page", "page "),
        ("key", "key "),
        (".env", "TOKEN='to$ken '"),
    ] {
        stack.write(file, content);
    }
    let script = "cat /etc/app.conf /srv/site/a/page /run/secrets/key /run/secrets/token /etc/motd
        stat -c '%u %a' /run/secrets/token; echo $(hostname; id -G; ulimit -Sn; ulimit -Hn; cat /proc/sys/net/core/somaxconn)
        echo $(grep -E 'CapBnd|NoNewPrivs' /proc/1/status); grep -w old /etc/hosts | cut -d' ' -f1
        find /sys/fs/cgroup -maxdepth 2 -name pids.max -exec cat {} +; cut -d '' -f1 /proc/1/cmdline | head -c 13
        touch /scratch/file; ! touch /etc/app.conf /file 2>/dev/null";
    let expected = "conf page key to$ken hello $USER 999 400\ncounter 999 44 1111 2222 777\n\
        CapBnd: 0000000000000400 NoNewPrivs: 1\n192.0.2.7\n50\n/.dunlin-init";
    stack.up(&[]);
    assert_eq!(stack.exec("app", script), expected);
    let before = stack.row("app");
    let node = before["node"].as_str().unwrap();
    must(&dock.lab, &["drain", node]);
    assert_eq!(stack.row("app")["pid"], before["pid"]);
    assert_eq!(stack.exec("app", script), expected, "after the drain");
    must(&dock.lab, &["drain", node, "--undo"]);

    has(stack.up(&[]), "app is up to date");
    stack.write("app.conf", "new");
    has(stack.up(&[]), "app is replaced");
    assert_eq!(stack.exec("app", "cat /etc/app.conf"), "new");

    // No copy of a secret stays behind.
    said(&stack.ask(&["down"]), 0);
    let images = ["n1", "n2", "n3"].map(|node| super::rows(&dock.lab, &["--node", node, "images"]).len());
    assert!(images.iter().all(|count| *count <= 1), "{images:?}");
}

#[test]
fn an_image_is_built_once_and_again_on_request() {
    let dock = Dock::new("compose-build", "shell");
    let text = "services: {app: {build: {context: ., args: {WORD: built}}, stop_signal: SIGKILL}}";
    let name = format!("built{}", std::process::id());
    let stack = Stack::new(&dock, &name, text);
    let recipe = "FROM scratch\nARG WORD\nENV WORD=$WORD\nCOPY root /\nCMD [\"sleep\", \"1000\"]\n";
    stack.write("Dockerfile", recipe);
    stack.write("root/version", "1");
    dock.sh(&format!(
        "cd {name}/root; mkdir bin; cp $(command -v busybox) bin; chroot . /bin/busybox --install -s /bin"
    ));
    stack.up(&[]);
    stack.write("root/version", "2");
    has(stack.up(&[]), "app is up to date");
    assert_eq!(stack.exec("app", "echo $WORD $(cat /version)"), "built 1\n");
    has(stack.up(&["--build"]), "app is replaced");
    assert_eq!(stack.exec("app", "echo $WORD $(cat /version)"), "built 2\n");
    dock.sh(&format!("podman rmi localhost/{name}-app"));
}

#[test]
fn the_data_of_podman_and_of_a_directory_become_volumes() {
    let name = format!("old{}", std::process::id());
    let podman = |script: &str| {
        let status = std::process::Command::new("sh")
            .args(["-ec", script, &format!("{name}_data")])
            .status();
        assert!(status.unwrap().success(), "{script}");
    };
    podman("podman volume create $0; echo kept >$(podman volume inspect --format '{{.Mountpoint}}' $0)/file");
    let dock = Dock::new("compose-import", "shell");
    let text = "services: {app: {IDLE, volumes: [data:/data, /srv/uploads:/uploads]}}\nvolumes: {data: }";
    let stack = Stack::new(&dock, &name, text);
    let refused = stack.call(&["up", "-d"]);
    let imported = stack.call(&["up", "-d", "--import", "--copies", "2", "--volume-size", "32M"]);
    podman("podman volume rm $0");
    has(said(&refused, 4), "would begin empty");
    said(&imported, 0);
    assert_eq!(stack.exec("app", "echo new >/uploads/file; cat /data/file"), "kept\n");

    must(&dock.lab, &["drain", "n1"]);
    must(&dock.lab, &["drain", "n1", "--undo"]);
    said(&stack.ask(&["down", "--volumes"]), 0);
    stack.up(&[]);
    assert_eq!(
        stack.exec("app", "cat /uploads/file; find /data -type f ! -name '.dunlin*'"),
        "new\n"
    );
}
