//! Exit codes of `krakectl`. They are stable, and each has one meaning.

use std::process::ExitCode;

/// How a command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Exit {
    /// Success, also when there was nothing to change.
    Done = 0,
    /// A failure without a code of its own; or `status`, `doctor` or `consensus status` found a
    /// problem.
    Failed = 1,
    /// Wrong usage.
    Usage = 2,
    /// Not found.
    NotFound = 3,
    /// The object was changed meanwhile, has another owner, or already exists.
    Conflict = 4,
    /// Not authenticated or not allowed.
    Denied = 5,
    /// No node answered.
    Unreachable = 6,
    /// Timed out while waiting.
    TimedOut = 7,
    /// Valid, but no site fits.
    Unplaceable = 8,
    /// Manifest or configuration invalid.
    Invalid = 9,
    /// `plan --exit-code`: something would change.
    Changes = 10,
    /// A node answered, but it has no majority or is overloaded, and cannot read or write now.
    Stale = 11,
    /// The user did not confirm, or could not be asked.
    Cancelled = 12,
    /// Interrupted (128 + SIGINT).
    Interrupted = 130,
    /// The reader of the output closed the pipe (128 + SIGPIPE).
    BrokenPipe = 141,
}

/// What `krakectl help exit-codes` prints.
pub const TEXT: &str = "\
CODE  MEANING
0     success, also when there was nothing to change
1     failed for another reason; or `status` or `doctor` found a problem
2     wrong usage
3     not found
4     conflict: changed meanwhile, a field has another owner, or it already exists
5     not authenticated or not allowed
6     no node answered
7     timed out while waiting
8     valid, but no site fits
9     manifest, policy or configuration invalid
10    something would change (`plan --exit-code` only)
11    a node answered, but cannot read or write now: no quorum, or overloaded
12    not confirmed: answered with no, or --yes is missing
130   interrupted
141   the reader of the output closed the pipe
";

impl Exit {
    /// The exit code for an HTTP status.
    pub const fn of_status(code: u16) -> Self {
        match code {
            400 | 413 | 415 | 422 => Self::Invalid,
            401 | 403 => Self::Denied,
            404 => Self::NotFound,
            409 | 412 => Self::Conflict,
            408 | 504 => Self::TimedOut,
            429 | 503 => Self::Stale,
            _ => Self::Failed,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_text_lists_every_code() {
        for exit in [
            Exit::Done,
            Exit::Failed,
            Exit::Usage,
            Exit::NotFound,
            Exit::Conflict,
            Exit::Denied,
            Exit::Unreachable,
            Exit::TimedOut,
            Exit::Unplaceable,
            Exit::Invalid,
            Exit::Changes,
            Exit::Stale,
            Exit::Cancelled,
            Exit::Interrupted,
            Exit::BrokenPipe,
        ] {
            let code = format!("{} ", exit as u8);
            assert!(TEXT.lines().any(|line| line.starts_with(&code)), "{code}");
        }
    }
}
