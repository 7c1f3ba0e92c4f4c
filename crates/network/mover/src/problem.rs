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

/// The number of an error of the system.
pub(crate) fn number(error: &anyhow::Error) -> Option<Errno> {
    let cause = error.root_cause();
    let of_io = || Errno::from_io_error(cause.downcast_ref()?);
    cause.downcast_ref().copied().or_else(of_io)
}

/// Judges an error by its number. Errors of the network must arrive here as plain text.
pub(crate) fn of(error: &anyhow::Error) -> Problem {
    let remedy = match number(error) {
        Some(Errno::NOSPC | Errno::DQUOT) => "; request more storage, or delete files",
        Some(Errno::ACCESS | Errno::PERM) => {
            "; set `securityContext.runAsUser` in the pods that mount the volume, and let that user read and write all of its files"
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
    let judged = error.root_cause().downcast_ref::<Judged>();
    Problem {
        message: format!("{error:#}{remedy}"),
        is_permanent: judged.map_or(!remedy.is_empty(), |judged| judged.0.is_permanent),
    }
}
