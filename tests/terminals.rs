//! Job control of an interactive shell works the same on every node.

use dunlin_lab::harness::{NotMoved, Run, request, spec};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{RunSpec, WindowSize};
use dunlin_proto::ids::Pid;

/// Starts an interactive `bash` with a prompt that no other output contains.
fn shell(lab: &Lab) -> Run {
    let size = WindowSize { rows: 33, cols: 77 };
    let bash = ["bash", "--norc", "--noprofile", "-i"];
    let mut spec = RunSpec {
        tty: Some(size),
        ..spec(&bash)
    };
    spec.env
        .retain(|entry| !entry.starts_with(b"PS1=") && !entry.starts_with(b"TERM="));
    spec.env.extend([b"PS1=at-prompt ".to_vec(), b"TERM=dumb".to_vec()]);
    let run = lab.node("n1").run_as(spec);
    run.until_says("at-prompt ");
    run
}

/// Starts a job in the shell and waits until it runs.
fn start(lab: &Lab, shell: &mut Run, seconds: u32) -> Pid {
    shell.type_in(&format!("sleep {seconds}\r"));
    let command = format!("sleep {seconds}");
    lab.until(&command, |rows| rows.iter().any(|row| row.command == command));
    let rows = lab.ps();
    rows.iter().find(|row| row.command == command).expect("seen before").pid
}

#[test]
fn keys_reach_the_foreground_job_wherever_the_shell_is() {
    let lab = Lab::up("job-control", &Options::default());
    let mut shell = shell(&lab);
    for (round, node) in ["n2", "n3", "n1", "n2", "n1"].into_iter().enumerate() {
        let seconds = 1000 + 10 * round as u32;
        let elsewhere = if node == "n3" { "n2" } else { "n3" };
        start(&lab, &mut shell, seconds);
        lab.move_tree(shell.pid, node);
        shell.type_in("\x03");
        shell.type_in(&format!("echo ended-$?-{round}\r"));
        shell.until_says(&format!("ended-130-{round}"));

        // A new job has its standard streams and the terminal, and can be stopped and continued.
        shell.type_in(&format!(
            "sh -c 'echo asked-$(stty size </dev/tty)-{round} >/dev/tty'\r"
        ));
        shell.until_says(&format!("asked-33 77-{round}"));
        let job = start(&lab, &mut shell, seconds + 1);
        shell.type_in("\x1a");
        shell.type_in(&format!("echo stopped-$(jobs -s | wc -l)-{round}\r"));
        shell.until_says(&format!("stopped-1-{round}"));
        lab.move_tree(shell.pid, elsewhere);
        lab.move_tree(shell.pid, node);
        shell.type_in("fg\r");
        // The shell prints the job's name, puts the job in the foreground and then continues it. A key that is pressed
        // earlier goes to the shell.
        lab.until("the job goes on", |rows| {
            rows.iter().any(|row| row.pid == job && row.state != 'T')
        });
        shell.type_in("\x03");
        shell.type_in(&format!("echo again-$?-{round}\r"));
        shell.until_says(&format!("again-130-{round}"));
    }
    shell.type_in("exit 7\r");
    assert_eq!(shell.wait().status, dunlin_proto::control::ExitStatus::Code(7));
}

#[test]
fn a_shell_and_its_foreground_job_move_only_together() {
    let lab = Lab::up("in-front", &Options::default());
    let mut shell = shell(&lab);
    let job = start(&lab, &mut shell, 1000);
    for pid in [job, shell.pid] {
        match lab.move_as(request(pid, "n2")) {
            Err(NotMoved::Refused(obstacles)) => assert_eq!(obstacles[0].kind, "terminal", "{obstacles:?}"),
            other => panic!("{other:?}"),
        }
    }
    // In the background, the job may move, and it still belongs to the shell.
    shell.type_in("\x1a");
    shell.type_in("bg\r");
    shell.type_in("echo in-$(jobs -r | wc -l)-back\r");
    shell.until_says("in-1-back");
    lab.move_process(job, "n2");
    shell.type_in("kill %1; wait %1; echo ended-$?\r");
    shell.until_says("ended-143");
}

/// Whoever presses a key does not know that the program is between two nodes just then.
#[test]
fn a_key_pressed_during_a_move_is_not_lost() {
    const MOVES: usize = 30;
    // Not flushed, as the terminal would flush the answer to a key with what was written before it; and no handler, which
    // could run just before pause(2). It rests after each, so that most moves capture it with a signal pending.
    let counts = "import os, signal, termios, time\n\
        t = termios.tcgetattr(0); t[3] |= termios.NOFLSH; termios.tcsetattr(0, termios.TCSANOW, t)\n\
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT]); os.write(1, b'up\\n')\n\
        n = 0\n\
        while signal.sigwait([signal.SIGINT]): n += 1; os.write(1, b'caught %d.\\n' % n); time.sleep(0.002)";
    let lab = Lab::up("keys", &Options::default());
    let mut run = lab.node("n1").run_as(RunSpec {
        tty: Some(WindowSize { rows: 33, cols: 77 }),
        ..spec(&["python3", "-c", counts])
    });
    run.until_says("up\r\n");
    let pid = run.pid;
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| {
            for node in ["n2", "n3", "n2", "n1"].into_iter().cycle().take(MOVES) {
                lab.move_process(pid, node);
            }
        });
        let mut pressed = 0;
        while !moves.is_finished() {
            pressed += 1;
            run.type_in("\x03");
            run.until_says(&format!("caught {pressed}."));
        }
        println!("{pressed} keys during {MOVES} moves");
    });
}
