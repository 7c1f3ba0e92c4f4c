//! Turns errors into the problems that a user sees.

use krake_model::transfer::Problem;
use rustix::io::Errno;

/// An error that is already judged, maybe by another mover.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
pub(crate) struct Judged(pub Problem);

/// An error that waiting cannot help.
pub(crate) fn permanent(message: String) -> anyhow::Error {
    Judged(Problem {
        message,
        is_permanent: true,
    })
    .into()
}

/// Judges an error by its number. Errors of the network must arrive here as plain text.
pub(crate) fn of(error: &anyhow::Error) -> Problem {
    let cause = error.root_cause();
    let of_io = || Errno::from_io_error(cause.downcast_ref()?);
    let remedy = match cause.downcast_ref().copied().or_else(of_io) {
        Some(Errno::NOSPC | Errno::DQUOT) => "; request more storage, or delete files",
        Some(Errno::ACCESS | Errno::PERM) => {
            "; give the file to the user of the application's pod, or ask the operator to allow pods that run as root"
        }
        Some(
            Errno::ROFS
            | Errno::NOTSUP
            | Errno::FBIG
            | Errno::INVAL
            | Errno::NAMETOOLONG
            | Errno::ILSEQ
            | Errno::MLINK
            | Errno::TOOBIG,
        ) => "; change the file, or use a storage class that supports it",
        Some(Errno::IO) => "; ask the operator to check the storage",
        _ => "",
    };
    let judged = cause.downcast_ref::<Judged>();
    Problem {
        message: format!("{error:#}{remedy}"),
        is_permanent: judged.map_or(!remedy.is_empty(), |judged| judged.0.is_permanent),
    }
}
