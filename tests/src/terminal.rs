//! Programs that draw on a terminal, and what a person sees there.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Rows and columns of the terminal.
const SIZE: (usize, usize) = (40, 200);
/// The longest time until a program shows something.
const PATIENCE: Duration = Duration::from_secs(60);
/// Time between two looks at the screen.
const LOOK: Duration = Duration::from_millis(50);

/// A program on a terminal of its own. Dropping it ends the program.
#[derive(Debug)]
pub struct Terminal {
    child: Child,
    keys: ChildStdin,
    output: Arc<Mutex<Vec<u8>>>,
}

impl Terminal {
    /// Starts a shell command with these environment variables.
    pub fn start(command: &str, environment: &[(&str, &Path)]) -> Self {
        let (rows, columns) = SIZE;
        // script(1) makes the terminal.
        let command = format!("stty rows {rows} cols {columns}; exec {command}");
        let mut child = Command::new("script")
            .args(["--quiet", "--flush", "--command", &command, "/dev/null"])
            .env("TERM", "xterm-256color")
            .envs(environment.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("script (of util-linux) can be started");
        let keys = child.stdin.take().expect("a pipe");
        let mut drawn = child.stdout.take().expect("a pipe");
        let output = Arc::<Mutex<Vec<u8>>>::default();
        let noted = Arc::clone(&output);
        std::thread::spawn(move || {
            let mut part = [0; 4096];
            while let Ok(count @ 1..) = drawn.read(&mut part) {
                noted.lock().extend(&part[..count]);
            }
        });
        Self {
            child,
            keys,
            output,
        }
    }

    /// Types these keys.
    pub fn press(&mut self, keys: &str) {
        let typed = self.keys.write_all(keys.as_bytes());
        typed
            .and_then(|()| self.keys.flush())
            .expect("the program reads its keys");
    }

    /// What the terminal shows now.
    pub fn screen(&self) -> String {
        screen(&String::from_utf8_lossy(&self.output.lock()))
    }

    /// Waits until the screen has all of `texts`, and returns it.
    pub fn wait_for(&self, texts: &[&str]) -> String {
        let begun = Instant::now();
        loop {
            let screen = self.screen();
            if texts.iter().all(|text| screen.contains(text)) {
                return screen;
            }
            assert!(
                begun.elapsed() < PATIENCE,
                "not all of {texts:?} are on the screen:\n{screen}"
            );
            std::thread::sleep(LOOK);
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let ended = self.child.kill().and_then(|()| self.child.wait());
        if !std::thread::panicking() {
            ended.expect("the program ends");
        }
    }
}

/// The screen after a program has written `output`. Of the control sequences, those count that move
/// the cursor or clear the screen.
fn screen(output: &str) -> String {
    let (rows, columns) = SIZE;
    let mut cells = vec![vec![' '; columns]; rows];
    let (mut row, mut column) = (0, 0);
    let mut text = output.chars().peekable();
    while let Some(next) = text.next() {
        match next {
            '\u{1b}' if text.next_if_eq(&'[').is_some() => {
                let mut numbers = String::new();
                while let Some(part) = text.next_if(|part| !('@'..='~').contains(part)) {
                    numbers.push(part);
                }
                // Without a number, `J` only clears what follows the cursor, as after a prompt.
                let is_whole_screen = numbers == "2";
                let mut numbers = numbers.split(';').map(|one| one.parse().unwrap_or(1_usize));
                let mut place = || numbers.next().unwrap_or(1).saturating_sub(1);
                match text.next() {
                    Some('H') => (row, column) = (place(), place()),
                    Some('J') if is_whole_screen => cells = vec![vec![' '; columns]; rows],
                    _ => {}
                }
            }
            // Other sequences have one character, or two if they choose characters.
            '\u{1b}' => {
                if matches!(text.next(), Some('(' | ')')) {
                    text.next();
                }
            }
            '\r' => column = 0,
            '\n' if row + 1 == rows => {
                cells.rotate_left(1);
                cells[row].fill(' ');
            }
            '\n' => row += 1,
            shown if !shown.is_control() => {
                if let Some(cell) = cells.get_mut(row).and_then(|row| row.get_mut(column)) {
                    *cell = shown;
                }
                column += 1;
            }
            _ => {}
        }
    }
    let lines = cells.into_iter().map(String::from_iter);
    lines
        .map(|line: String| line.trim_end().to_owned() + "\n")
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_screen_has_what_was_drawn_last() {
        let screen =
            screen("\u{1b}[2J\u{1b}[1;1Hold text\u{1b}[2;3H\u{1b}[1;31mred\u{1b}[1;1Hnew\u{1b}(B!");
        let lines: Vec<&str> = screen.lines().take(3).collect();
        assert_eq!(lines, ["new!text", "  red", ""]);
    }
}
