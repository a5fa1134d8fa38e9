//! Switches the terminal to raw mode and the alternate screen, and restores it on exit.
//!
//! | exit | restored by |
//! |---|---|
//! | `q`, Ctrl-C (an ordinary key in raw mode), an error | dropping [`RawScreen`] |
//! | SIGINT, SIGTERM, SIGHUP | the main loop returns and drops the screen |
//! | panic | the panic hook, because release builds abort without unwinding |
//! | SIGKILL | not restored; run `reset` |

use std::{
    io::{self, Stdout, stdout},
    panic,
    sync::{
        Once,
        atomic::{AtomicBool, Ordering},
    },
};

use crossterm::{
    cursor::{Hide, Show},
    execute,
    terminal::{EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode},
};
use ratatui::{Frame, Terminal, backend::CrosstermBackend};

/// A terminal in raw mode. Only one may exist at a time.
pub struct RawScreen {
    terminal: Terminal<CrosstermBackend<Stdout>>,
}

impl RawScreen {
    /// Enters raw mode and the alternate screen.
    ///
    /// # Errors
    /// The terminal cannot be set up. It is then left unchanged.
    pub fn acquire() -> io::Result<RawScreen> {
        restore_on_panic();
        enable_raw_mode()?;
        IS_RAW.store(true, Ordering::SeqCst);
        let terminal = execute!(stdout(), EnterAlternateScreen, Hide)
            .and_then(|()| Terminal::new(CrosstermBackend::new(stdout())));
        if terminal.is_err() {
            restore_terminal();
        }
        Ok(RawScreen { terminal: terminal? })
    }

    /// Draws a frame.
    ///
    /// # Errors
    /// Writing to the terminal failed.
    pub fn draw(&mut self, render: impl FnOnce(&mut Frame<'_>)) -> io::Result<()> {
        self.terminal.draw(render).map(|_| ())
    }
}

impl Drop for RawScreen {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// True while the terminal needs to be restored.
static IS_RAW: AtomicBool = AtomicBool::new(false);

/// Restores the terminal if necessary. Ignores errors, which mean that the terminal is gone.
fn restore_terminal() {
    if IS_RAW.swap(false, Ordering::SeqCst) {
        let _ = execute!(stdout(), LeaveAlternateScreen, Show);
        let _ = disable_raw_mode();
    }
}

/// Installs a panic hook that restores the terminal before the panic message is printed.
fn restore_on_panic() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            restore_terminal();
            previous_hook(panic);
        }));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Exit paths that need a real terminal are tested in `cli/tests/processes/watch.rs`.
    #[test]
    fn panic_restores_terminal() {
        restore_on_panic();
        IS_RAW.store(true, Ordering::SeqCst);
        assert!(panic::catch_unwind(|| panic!("as intended")).is_err());
        assert!(!IS_RAW.load(Ordering::SeqCst));
        assert!(panic::catch_unwind(|| panic!("as intended, with nothing to restore")).is_err());
    }
}
