//! The slave of a terminal whose master stays.

use super::{SIGKILL, pair, until_no_relay};
use crate::file_root::does;
use crate::support::commands::must;
use crate::support::until;

const SETUP: &str = "import termios, tty; m, s = os.openpty(); screen = open(m, 'rb', closefd=False).read";

#[test]
fn lines_settings_and_output_are_as_on_one_node() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-tty", SETUP);
    does(&mut child, &["os.close(m); cooked = termios.tcgetattr(s)"]);
    for (rows, node) in (30..).zip(["n2", "n3", "n1", "n2"]) {
        does(&mut parent, &[r"os.write(m, b'onX\x7fe\rtwo\r\x04')"]);
        assert_eq!(parent.ask("screen(14)"), r"b'onX\x08 \x08e\r\ntwo\r\n'");
        lab.move_process(child.pid, node);
        assert_eq!(
            child.ask("[os.read(s, 99) for _ in range(3)]"),
            r"[b'one\n', b'two\n', b'']"
        );

        child.send(r"open(s, 'wb', closefd=False).write(b'a\nbc\r\n' * 20000)");
        assert_eq!(parent.ask(r"screen(160000) == b'a\r\nbc\r\r\n' * 20000"), "True");
        assert_eq!(child.answer(), "120000");

        lab.signal_daemon(node, SIGKILL);
        does(&mut child, &["tty.setraw(s)"]);
        lab.start_daemon(node);
        until("it is raw", || {
            parent.ask("termios.tcgetattr(s)[3] & termios.ICANON") == "0"
        });
        does(
            &mut parent,
            &[
                r"os.write(m, b'\x04\r')",
                &format!("termios.tcsetwinsize(m, ({rows}, 80))"),
            ],
        );
        does(&mut child, &[r"os.write(s, os.read(s, 9) + b'\n')"]);
        assert_eq!(parent.ask("screen(3)"), r"b'\x04\r\n'");
        until("it has the size", || {
            child.ask("termios.tcgetwinsize(s)[0]") == rows.to_string()
        });
        does(&mut child, &["termios.tcsetattr(s, termios.TCSANOW, cooked)"]);
        until("it is restored", || {
            parent.ask("termios.tcgetattr(s)") == child.ask("cooked")
        });
    }

    // Changes on both sides meet, and raw output waits.
    does(&mut child, &["tty.setraw(s); os.write(s, b'.')"]);
    assert_eq!(parent.ask("screen(1)"), "b'.'");
    does(&mut parent, &["os.write(m, b'.')"]);
    assert_eq!(child.ask("os.read(s, 1)"), "b'.'");
    lab.signal_daemon("n2", SIGKILL);
    does(
        &mut child,
        &[
            r"os.write(s, b'a\n'); termios.tcsetattr(s, termios.TCSANOW, cooked); os.write(s, b'b\n')",
            "cooked[6][termios.VINTR] = b'q'",
        ],
    );
    does(
        &mut parent,
        &["now = termios.tcgetattr(s); now[6][termios.VINTR] = b'q'; termios.tcsetattr(s, termios.TCSANOW, now)"],
    );
    lab.start_daemon("n2");
    assert_eq!(parent.ask("screen(5)"), r"b'a\nb\r\n'");
    assert_eq!(parent.ask("termios.tcgetattr(s)"), child.ask("cooked"));

    // Raw output waits for room while its writer restores the settings.
    does(&mut child, &["tty.setraw(s)"]);
    let is_raw = "not termios.tcgetattr(s)[1] & termios.OPOST";
    until("it is raw", || parent.ask(is_raw) == "True");
    does(&mut parent, &["termios.tcflow(s, termios.TCOOFF)"]);
    does(
        &mut child,
        &[r"os.write(s, b'c\n'); termios.tcsetattr(s, termios.TCSANOW, cooked); os.write(s, b'd\n')"],
    );
    until("it is restored", || parent.ask(is_raw) == "False");
    does(&mut parent, &["termios.tcflow(s, termios.TCOON)"]);
    assert_eq!(parent.ask("screen(5)"), r"b'c\nd\r\n'");
    does(&mut parent, &["termios.tcflow(s, termios.TCOOFF)"]);
    does(
        &mut child,
        &[
            r"os.write(s, b'\t\n'); cooked[1] |= termios.XTABS",
            r"termios.tcsetattr(s, termios.TCSANOW, cooked); os.write(s, b'\t')",
        ],
    );
    until("tabs are expanded", || {
        parent.ask("termios.tcgetattr(s)[1] & termios.XTABS") != "0"
    });
    does(&mut parent, &["termios.tcflow(s, termios.TCOON)"]);
    assert_eq!(parent.ask("screen(11)"), r"b'\t\r\n        '");
    does(&mut parent, &["termios.tcflow(s, termios.TCOOFF)"]);
    does(
        &mut child,
        &[
            r"os.write(s, b'\n\re\r\r'); cooked[1] |= termios.ONOCR",
            r"termios.tcsetattr(s, termios.TCSANOW, cooked); os.write(s, b'\rf\r\r........')",
        ],
    );
    until("a CR in column 0 is dropped", || {
        parent.ask("termios.tcgetattr(s)[1] & termios.ONOCR") != "0"
    });
    does(&mut parent, &["termios.tcflow(s, termios.TCOON)"]);
    assert_eq!(parent.ask("screen(9)"), r"b'\r\n\re\r\rf\r.'");
    does(&mut parent, &["screen(7)"]);

    let refusal = format!("{:?}", lab.can_move(parent.pid, None));
    assert!(refusal.contains("on another node uses its terminal"), "{refusal}");
    does(&mut parent, &["os.close(m)"]);
    until_no_relay(&lab);
    assert!(child.ask("os.write(s, b'x')").contains("Input/output error"));
}

#[test]
fn a_drain_takes_the_master_and_an_exit_waits_for_the_output() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-tty-drain", SETUP);
    does(&mut child, &["os.close(m)"]);
    lab.move_process(child.pid, "n3");
    must(&lab, &["drain", "n1"]);
    child.send("os.write(s, b'last'), os._exit(0)");
    assert_eq!(
        parent.ask("os.wait()[1], os.set_blocking(m, False), os.read(m, 9)"),
        "(0, None, b'last')"
    );
}
