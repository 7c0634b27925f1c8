//! A client keeps its data while its server sleeps, and is told when it may go on.

use super::reboot;
use crate::file_root::{Apart, does};
use crate::support::commands::must;
use crate::support::outside::{Outside, PYTHON, addresses};
use crate::support::until;
use dunlin_lab::Options;

/// Connects to each address. For each line that it reads, it sends that, and prints whether the server has room for more.
const CLIENT: &str = r#"
import socket, sys
SEND_WINDOW = slice(228, 232)
lines = [socket.create_connection((address, 4711)) for address in sys.argv[1:]]
for text in sys.stdin:
    for line in lines:
        line.send(text.strip().encode())
    print([any(line.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 256)[SEND_WINDOW]) for line in lines], flush=True)
"#;

#[test]
fn a_client_hears_of_a_zero_window_and_of_its_end_after_the_reboot() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let it = Apart::with("sleep-window", options);
    let (lab, mut server) = (&it.lab, it.agent("server"));
    let listens = "door = socket.create_server(('', 4711), family=socket.AF_INET6, dualstack_ipv6=True)";
    does(&mut server, &[listens]);
    let [v4, v6] = addresses(lab);
    let mut client = Outside::start(lab, &[PYTHON, "-c", CLIENT, &v4, &v6]);
    let mut has_room = |text: &str| {
        client.say(text);
        client.line()
    };
    does(&mut server, &["lines = [door.accept()[0] for _ in range(2)]"]);
    assert_eq!(has_room("a"), "[True, True]");
    assert_eq!(server.ask("[line.recv(1) for line in lines]"), "[b'a', b'a']");

    must(lab, &["hibernate", "--all"]);
    until("the windows are closed", || has_room("") == "[False, False]");
    reboot(lab);
    // Without data, the client has no timer that would make it ask.
    until("the windows are open", || has_room("") == "[True, True]");
    has_room("b");
    assert_eq!(server.ask("[line.recv(1) for line in lines]"), "[b'b', b'b']");
}
