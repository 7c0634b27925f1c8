//! Debian's servers with the settings of their packages, on nodes with their own files. Each moves five times under use.

use crate::support::commands::{must, start};
use crate::support::outside::{Outside, PYTHON, addresses, hears_more};
use crate::support::{Workshop, lives, program, until, until_it_says};
use dunlin_lab::{Lab, Options};

/// `client` is a kind of `clients.py`. `flags` go to `dunlin move`.
#[track_caller]
fn goes_round(name: &str, script: &str, (client, port): (&str, &str), flags: &[&str]) {
    let lab = Lab::up(name, &Options::default());
    let pid = start(&lab, "n1", &["--cwd", "/"], script).to_string();
    under_use(&lab, (client, port), |node| {
        drop(must(&lab, &[&["move", &pid, node, "--tree"], flags].concat()))
    });
}

#[track_caller]
fn under_use(lab: &Lab, (client, port): (&str, &str), move_to: impl Fn(&str)) {
    let ([address, _], clients) = (addresses(lab), program("clients.py"));
    let argv = [PYTHON, clients.to_str().unwrap(), client, &address, port, "2"];
    until("it serves", || {
        let mut first = Outside::start(lab, &argv);
        first.say("more");
        first.line().starts_with("heard") && first.last_words().contains(" rounds right")
    });
    let mut at_work = Outside::start(lab, &argv);
    for node in ["n2", "n3", "n1", "n3", "n2"] {
        move_to(node);
        hears_more(&mut at_work);
    }
    let said = at_work.last_words();
    assert!(said.contains(" rounds right"), "{said}");
}

#[test]
fn bind_moves_with_its_netlink_socket() {
    goes_round("bind", "exec named -f -u bind", ("names", "53"), &[]);
}

#[test]
fn dnsmasq_moves_with_its_watches() {
    goes_round("dnsmasq", "exec dnsmasq -k", ("names", "53"), &["--leave-files"]);
}

#[test]
fn squid_moves_with_its_raw_sockets() {
    goes_round("squid", "exec squid --foreground -sYC", ("stranger", "3128"), &[]);
}

/// The package configures no frontend.
#[test]
fn haproxy_moves_in_its_root_directory() {
    let script = "printf 'frontend f\\n bind :8080\\n http-request return status 403 content-type text/plain lf-string %%[url]\\n' \
                  >/var/tmp/f.cfg; mkdir -p /run/haproxy; exec haproxy -W -db -f /etc/haproxy/haproxy.cfg -f /var/tmp/f.cfg";
    goes_round("haproxy", script, ("stranger", "8080"), &[]);
}

/// Each request is a new connection to the unix socket of PHP-FPM. The package of nginx configures no PHP.
const NGINX: &str = "echo '<?php echo hash(\"sha256\", file_get_contents(\"php://input\"));' >/var/tmp/digest.php; \
                     echo 'server { listen 8080; location / { include fastcgi_params; fastcgi_param SCRIPT_FILENAME /var/tmp/digest.php;' \
                     \"fastcgi_pass unix:/run/php/php$(ls /etc/php)-fpm.sock; } }\" >/etc/nginx/conf.d/php.conf; \
                     exec nginx -g 'daemon off;'";
const PHP: &str = "mkdir -p /run/php; exec php-fpm$(ls /etc/php) --nodaemonize";

#[test]
fn nginx_and_php_move_together() {
    goes_round(
        "php-together",
        &format!("({PHP}) & ({NGINX}) & wait"),
        ("post", "8080"),
        &[],
    );
}

#[test]
fn nginx_and_php_move_apart() {
    let lab = Lab::up("php-apart", &Options::default());
    let pids = [PHP, NGINX].map(|script| start(&lab, "n1", &["--cwd", "/"], script).to_string());
    under_use(&lab, ("post", "8080"), |node| {
        for pid in &pids {
            must(&lab, &["move", pid, node, "--tree"]);
        }
    });
}

#[test]
fn mariadb_moves_away_from_clients_on_its_unix_socket() {
    let lab = Lab::up("mariadb-socket", &Options::default());
    let pid = start(
        &lab,
        "n1",
        &["--cwd", "/"],
        "install -d -o mysql /run/mysqld; exec mariadbd --user=mysql",
    )
    .to_string();
    // The server knows root by SO_PEERCRED.
    let ask = |query: &str| lab.node("n1").run(&["mariadb", "-Ne", query]).wait().stdout;
    until("it serves", || {
        ask("create database d; create table d.t (node text); select 1") == "1\n"
    });
    let mut session = lab
        .node("n1")
        .run(&["mariadb", "-N", "--unbuffered", "--skip-reconnect", "d"]);
    for (turn, node) in (1..).zip(["n2", "n3", "n1", "n3", "n2"]) {
        session.type_in(&format!(
            "begin; insert into t values ('{node}'); select 'begun {turn}';\n"
        ));
        session.until_says(&format!("begun {turn}"));
        must(&lab, &["move", &pid, node]);
        session.type_in(&format!("commit; select 'done {turn}';\n"));
        session.until_says(&format!("done {turn}"));
        assert_eq!(
            ask("select count(*), current_user() from d.t"),
            format!("{turn}\troot@localhost\n")
        );
    }
}

/// The programs that take long to install or to start.
mod soak {
    use super::*;

    /// The workers pass each batch as a file in /dev/shm: by its descriptor, or by its name and a helper.
    #[test]
    fn pytorch_moves_with_the_workers_of_its_data_loader() {
        let lab = Lab::up("pytorch", &Options::default());
        for strategy in ["file_descriptor", "file_system"] {
            let loader = program("data_loader.py");
            let run = lab.node("n1").run(&[PYTHON, loader.to_str().unwrap(), strategy]);
            lives(&run);
            for node in ["n2", "n3", "n1", "n3", "n2"] {
                must(&lab, &["move", &run.pid.to_string(), node, "--tree"]);
                lives(&run);
            }
            must(&lab, &["stop", &run.pid.to_string()]);
        }
    }

    /// The ranks exchange their messages in /dev/shm, and talk with mpirun over 127.0.0.1.
    #[test]
    fn open_mpi_moves_together_and_over_two_nodes() {
        let (lab, workshop) = (Lab::up("mpi", &Options::default()), Workshop::new("mpi"));
        let (source, ring) = (program("mpi_ring.c"), workshop.path("ring"));
        let script =
            format!("mpicc -o {ring:?} {source:?} && exec mpirun --allow-run-as-root --oversubscribe -n 2 {ring:?}");
        let run = lab.node("n1").run(&["sh", "-c", &script]);
        lives(&run);
        for node in ["n2", "n3", "n1", "n3", "n2"] {
            must(&lab, &["move", &run.pid.to_string(), node, "--tree"]);
            lives(&run);
        }
        let rank = lab
            .ps()
            .into_iter()
            .find(|row| row.pid != run.pid)
            .unwrap()
            .pid
            .to_string();
        for node in ["n3", "n1", "n2", "n1", "n3"] {
            must(&lab, &["move", &rank, node]);
            lives(&run);
        }
    }

    /// The server of tmux is a daemon, which has got the terminal of the login from its client.
    #[test]
    fn sshd_moves_with_tmux_and_vim_while_a_client_is_attached() {
        let (lab, workshop) = (Lab::up("sshd", &Options::default()), Workshop::new("sshd"));
        let (key, text) = (workshop.path("key"), workshop.path("text"));
        let script = format!(
            "mkdir -p /run/sshd /root/.ssh; ssh-keygen -qN '' -t ed25519 -f {key:?}; \
             ssh-keygen -yf {key:?} >/root/.ssh/authorized_keys; exec /usr/sbin/sshd -De"
        );
        let pid = start(&lab, "n1", &["--cwd", "/"], &script);
        until_it_says(&lab, pid, "Server listening");
        let login = format!(
            "TERM=xterm exec ssh -F none -tti {key:?} -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null root@{} \
             tmux -S /var/tmp/tmux new vim.tiny {text:?} >/dev/null 2>&1",
            addresses(&lab)[0]
        );
        let (mut user, mut lines) = (Outside::start(&lab, &["sh", "-c", &login]), String::new());
        until("vim has its file", || workshop.path(".text.swp").exists());
        for node in ["n2", "n3", "n1", "n3", "n2"] {
            user.say(&format!("oto {node}\x1b"));
            must(&lab, &["move", &pid.to_string(), node, "--tree"]);
            assert!(lab.ps().iter().all(|row| row.node == node), "{:#?}", lab.ps());
            user.say(":w");
            lines += &format!("\nto {node}");
            until(&lines, || {
                std::fs::read_to_string(&text).is_ok_and(|it| it.trim_end() == lines)
            });
        }
    }

    /// Its helper epmd is a daemon, to which it stays connected over 127.0.0.1.
    #[test]
    fn rabbitmq_moves_with_its_daemon() {
        let lab = Lab::up("rabbitmq", &Options::default());
        let script = "HOME=/var/lib/rabbitmq exec setpriv --reuid rabbitmq --regid rabbitmq --init-groups /usr/lib/rabbitmq/bin/rabbitmq-server";
        let pid = start(&lab, "n1", &["--cwd", "/var/lib/rabbitmq"], script).to_string();
        // The default user may come only from the server's own loopback device.
        let on = |node, script: &str| lab.node(node).run(&["sh", "-c", script]).wait().stdout;
        until("it serves", || on("n1", "amqp-declare-queue -d -q jobs") == "jobs\n");
        assert!(
            on(
                "n1",
                "rabbitmqctl add_user u p && rabbitmqctl set_permissions u '.*' '.*' '.*'"
            )
            .contains("Setting")
        );
        let url = format!("amqp://u:p@{}", addresses(&lab)[0]);
        let mut producer = Outside::start(&lab, &["amqp-publish", "-u", &url, "-lpr", "jobs"]);
        let mut consumer = Outside::start(&lab, &["amqp-consume", "-u", &url, "-q", "jobs", "cat"]);
        for node in ["n2", "n3", "n1", "n3", "n2"] {
            let jobs = || (0..200).map(|number| format!("{node} {number}"));
            jobs().for_each(|job| producer.say(&job));
            must(&lab, &["move", &pid, node, "--tree"]);
            jobs().for_each(|job| assert_eq!(consumer.line(), job));
            producer.say("arrived");
            assert_eq!(consumer.line(), "arrived");
            assert!(on(node, "epmd -names").contains("name rabbit"));
        }
    }
}
