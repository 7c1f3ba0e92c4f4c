//! Modes of the user's terminal, for shells and for secrets.

use nix::sys::termios::{LocalFlags, SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

/// A changed mode of the terminal at stdin. Dropping it restores the mode.
#[derive(Debug)]
pub struct Mode(Termios);

impl Mode {
    /// `None` if stdin is no terminal.
    fn with(change: impl FnOnce(&mut Termios)) -> Option<Self> {
        let before = tcgetattr(std::io::stdin()).ok()?;
        let mut changed = before.clone();
        change(&mut changed);
        tcsetattr(std::io::stdin(), SetArg::TCSANOW, &changed).ok()?;
        Some(Self(before))
    }

    /// Passes each key on as it is.
    pub fn raw() -> Option<Self> {
        Self::with(cfmakeraw)
    }

    /// Does not show what is typed.
    pub fn without_echo() -> Option<Self> {
        Self::with(|mode| mode.local_flags.remove(LocalFlags::ECHO))
    }
}

impl Drop for Mode {
    fn drop(&mut self) {
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.0);
    }
}
