//! The energy, carbon and cost of applications, and what placement has saved. Pure.
//!
//! Each site keeps a [`Book`] for each of its backends. The book yields two kinds of records for
//! the catalog: the hourly values of a [`Day`], and the [`Run`]s of applications. Any node computes
//! a [`Report`] from these records. `docs/savings.md` describes the method.

mod book;
mod csv;
mod history;
mod pieces;
mod power;
mod rates;
mod records;
mod report;
pub mod simulation;
mod tally;

pub use book::{Book, Changes, Pod, Resident};
pub use history::{Failure, History, Period, SiteHistory};
pub use power::{Size, Watts};
pub use records::{Day, HOURS_KEPT, Hour, Run, site_of};
pub use report::{By, Group, Move, Point, Question, Report, Stay};
pub use tally::{Amounts, Baselines, DeviceHours, Figures};
