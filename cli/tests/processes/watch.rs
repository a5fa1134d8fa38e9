//! Tests the output and exit code of `testnet status`, and that `testnet watch` restores the
//! terminal.

use std::{
    io::{Read as _, Write as _},
    process::{Child, ChildStdin, Command, Stdio},
    sync::{Arc, Mutex},
    thread::JoinHandle,
};

use crate::testnet::{ProcessTestnet, until};

/// Dead and paused nodes get the right labels and exit code, and are not reported as cut links.
#[test]
fn status_shows_the_state_of_each_node() {
    let testnet = ProcessTestnet::up(3, 13_100);
    let cells = |text: &str| -> Vec<Vec<String>> {
        text.lines().map(|line| line.split('\t').map(str::to_owned).collect()).collect()
    };
    // the put of `testnet up` leaves a hint if an owner is slow
    let converged = testnet.until_output(&["testnet", "status", "-o", "plain"], |output| {
        output.code == 0 && cells(&output.stdout).iter().all(|row| row[6] == "0")
    });
    let all = cells(&converged.stdout);
    for (number, row) in (1..).zip(&all) {
        let [node, state, address, zone, ring, _, hints, _, net, epoch, ..] = row.as_slice() else {
            panic!("{row:?}");
        };
        let expected =
            [&format!("n{number}"), "● up", &format!("127.0.0.1:{}", 13_100 + number - 1), "z1"];
        assert_eq!([node, state, address, zone], expected);
        assert_eq!([ring, hints, epoch], ["33.3 %", "0", "1"], "three nodes own equal shares");
        assert!(!net.contains("cut"), "{net}"); // a busy machine may show slow links
    }

    testnet.ok(&["testnet", "kill", "n2"]);
    testnet.ok(&["testnet", "pause", "n3"]);
    let output = testnet.run(&["testnet", "status", "-o", "plain"]);
    assert_eq!(output.code, 5, "{output:?}");
    let rows = cells(&output.stdout);
    let states: Vec<&str> = rows.iter().map(|row| row[1].as_str()).collect();
    assert_eq!(states, ["● up", "✗ dead", "‖ paused"]);
    assert!(
        !rows[0][8].contains("cut"),
        "dead and paused nodes must not be reported as cut off: {}",
        rows[0][8]
    );

    let output = testnet.run(&["testnet", "status", "-o", "json"]);
    assert_eq!(output.code, 5);
    for expected_text in [
        "\"schema\": \"atoll.testnet-status/v1\"",
        "\"healthy\": false",
        "\"pid\": ",
        "\"ring_share\": 0.33",
    ] {
        assert!(output.stdout.contains(expected_text), "no {expected_text} in {}", output.stdout);
    }
}

/// Without a terminal, prints successive tables without control characters until the pipe is
/// closed.
#[test]
fn status_watch_prints_tables_until_pipe_is_closed() {
    let testnet = ProcessTestnet::up(1, 13_200);
    let mut watching = testnet
        .command(&["testnet", "status", "--watch"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program runs");
    let mut stdout = watching.stdout.take().expect("piped");
    let (mut printed, mut bytes) = (String::new(), [0; 4096]);
    while printed.matches("NODE").count() < 2 {
        let count = stdout.read(&mut bytes).expect("readable");
        assert!(count > 0, "the command exited early: {printed}");
        printed.push_str(&String::from_utf8_lossy(&bytes[..count]));
    }
    assert!(!printed.contains('\x1b'), "{printed:?}");
    assert!(printed.contains("\n\nNODE"), "{printed:?}");
    drop(stdout);
    assert!(watching.wait().expect("the child process can be awaited").success());
}

/// Without a terminal, `watch` fails and suggests `status --watch`.
#[test]
fn watch_needs_a_terminal() {
    let testnet = ProcessTestnet::shared(1);
    for arguments in [&["testnet", "watch"][..], &["testnet", "watch", "-o", "json"]] {
        let output = testnet.run(arguments);
        assert_eq!(output.code, 2, "{output:?}");
        assert!(output.stderr.contains("atoll testnet status --watch"), "{output:?}");
    }
}

/// `watch` restores the terminal settings, screen and cursor however it exits. Also tests the keys
/// that kill and restart a node.
#[test]
fn watch_restores_terminal_on_every_exit_path() {
    let testnet = ProcessTestnet::up(2, 13_400);

    let mut typed = TestTerminal::open(&testnet);
    typed.wait_for_text("healthy");
    typed.send_keys("c");
    typed.wait_for_text("was started without --allow-faults");
    typed.send_keys("k");
    typed.wait_for_text("n1 killed");
    typed.wait_for_text("dead");
    typed.send_keys("h");
    typed.wait_for_text("n1 ready after");
    typed.send_keys("q");
    typed.expect_exit(0);

    let mut interrupted = TestTerminal::open(&testnet);
    interrupted.wait_for_text("q quit");
    interrupted.send_keys("\x03");
    interrupted.expect_exit(130);

    let terminated = TestTerminal::open(&testnet);
    terminated.wait_for_text("q quit");
    terminated.signal("-TERM");
    terminated.expect_exit(130);

    let removed = TestTerminal::open(&testnet);
    removed.wait_for_text("healthy");
    testnet.ok(&["testnet", "down", "--remove"]);
    removed.wait_for_text("the testnet dev was removed");
    removed.expect_exit(2);
}

/// One key isolates a node, the screen shows the partition once it is detected, and another key
/// heals it.
#[test]
fn watch_keys_isolate_and_heal_a_node() {
    let testnet = ProcessTestnet::up_with_faults(3, 13_500);
    let mut watching = TestTerminal::open(&testnet);
    watching.wait_for_text("healthy");
    watching.send_keys("2c");
    watching.wait_for_text("n2 is cut off from all other nodes");
    watching.wait_for_text("cut from all");
    let output = testnet.run(&["testnet", "status", "-o", "plain"]);
    assert_eq!(output.code, 5, "{output:?}");
    assert!(output.stdout.lines().all(|line| line.contains("cut from ")), "{}", output.stdout);
    watching.send_keys("h");
    watching.wait_for_text("the links of n2 are healed");
    watching.wait_for_text("healthy");
    watching.send_keys("q");
    watching.expect_exit(0);
}

/// A pseudo-terminal that runs `atoll testnet watch` and prints its settings before and after.
struct TestTerminal {
    script: Child,
    keys: Option<ChildStdin>,
    captured: Arc<Mutex<String>>,
    reader: Option<JoinHandle<()>>,
}

impl TestTerminal {
    fn open(testnet: &ProcessTestnet) -> TestTerminal {
        let atoll = env!("CARGO_BIN_EXE_atoll");
        let shell_command = format!(
            "stty rows 24 columns 80; echo before=$(stty -g); sh -c 'echo pid=$$; exec {atoll} \
             testnet watch'; echo code=$?; echo after=$(stty -g)"
        );
        let environment = testnet.command(&[]);
        let mut script = Command::new("script");
        script
            .args(["-qec", &shell_command, "/dev/null"])
            .env("NO_COLOR", "1")
            .env("TERM", "xterm");
        for (name, value) in environment.get_envs() {
            match value {
                Some(value) => script.env(name, value),
                None => script.env_remove(name),
            };
        }
        let mut script = script
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("script is part of every Linux (util-linux)");
        let mut stdout = script.stdout.take().expect("piped");
        let captured = Arc::new(Mutex::new(String::new()));
        let sink = captured.clone();
        let reader = std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = stdout.read(&mut bytes) {
                sink.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        });
        let keys = script.stdin.take();
        TestTerminal { script, keys, captured, reader: Some(reader) }
    }

    /// Waits until the screen contains the given text.
    fn wait_for_text(&self, expected_text: &str) {
        until(&format!("{expected_text} is shown"), || {
            screen(&self.captured.lock().unwrap()).contains(expected_text)
        });
    }

    fn send_keys(&mut self, keys: &str) {
        let stdin = self.keys.as_mut().expect("not ended yet");
        stdin.write_all(keys.as_bytes()).and_then(|()| stdin.flush()).expect("stdin is writable");
    }

    fn signal(&self, signal: &str) {
        let captured = self.captured.lock().unwrap().clone();
        let pid = after(&captured, "pid=");
        assert!(Command::new("kill").args([signal, pid]).status().expect("kill runs").success());
    }

    fn expect_exit(mut self, code: i32) {
        until("the command exits", || self.captured.lock().unwrap().contains("after="));
        drop(self.keys.take());
        self.script.wait().expect("the child process can be awaited");
        self.reader.take().expect("once").join().expect("reading does not panic");
        let captured = self.captured.lock().unwrap();
        assert_eq!(after(&captured, "code="), code.to_string(), "{captured}");
        assert_eq!(after(&captured, "before="), after(&captured, "after="), "settings");
        let last =
            |sequence| captured.rfind(sequence).unwrap_or_else(|| panic!("never {sequence:?}"));
        assert!(last("\x1b[?1049h") < last("\x1b[?1049l"), "screen");
        assert!(last("\x1b[?25l") < last("\x1b[?25h"), "cursor");
    }
}

impl Drop for TestTerminal {
    fn drop(&mut self) {
        let _ = self.script.kill(); // no effect if it has already exited
        let _ = self.script.wait();
    }
}

/// Returns the rest of the line after `mark`.
fn after<'t>(captured: &'t str, mark: &str) -> &'t str {
    let (_, rest) = captured.split_once(mark).unwrap_or_else(|| panic!("no {mark} in {captured}"));
    rest.lines().next().unwrap_or_default().trim_end()
}

/// Renders the captured output on an 80x24 screen. Supports the escape sequences that `watch` uses:
/// cursor positioning, clearing the screen and leaving the alternate screen. Ignores colors.
fn screen(captured: &str) -> String {
    const EMPTY: [[char; 80]; 24] = [[' '; 80]; 24];
    let (mut cells, mut row, mut column) = (EMPTY, 0, 0);
    let mut chars = captured.chars();
    while let Some(ch) = chars.next() {
        match ch {
            '\x1b' => {
                let sequence: String =
                    chars.by_ref().take_while(|next_char| !next_char.is_alphabetic()).collect();
                let after = &captured[..captured.len() - chars.as_str().len()];
                let position = sequence.trim_start_matches('[').split_once(';');
                match (after.chars().last(), position) {
                    (Some('H'), Some((down, right))) => {
                        let number =
                            |text: &str| text.parse().map_or(0, |number: usize| number - 1);
                        (row, column) = (number(down), number(right));
                    }
                    (Some('l'), None) if sequence == "[?1049" => {
                        (cells, row, column) = (EMPTY, 0, 0)
                    }
                    (Some('J'), None) => cells = EMPTY,
                    _ => {}
                }
            }
            '\r' => column = 0,
            '\n' => row = (row + 1).min(23),
            ch => {
                if let Some(cell) = cells[row.min(23)].get_mut(column) {
                    *cell = ch;
                }
                column += 1;
            }
        }
    }
    cells.map(|line| line.into_iter().collect::<String>()).join("\n")
}
