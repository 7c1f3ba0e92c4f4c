//! What owners and sites tell each other in an exchange, and what a trade tells its owner.

use krake_model::application::AppKey;
use krake_model::decision::Target;
use krake_model::ids::AppUid;
use serde::{Deserialize, Serialize};

use crate::exchange::{Leaver, REACH, Ways};
use crate::swap::Vacancy;

/// What an owner asks a site for, besides room for an application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Terms {
    /// What the copies may lose that leave for it. `None` if no copy shall leave.
    pub budget: Option<f64>,
    /// Whether others may leave for those that leave (1) or not (0).
    pub reach: u8,
    /// The copies in the way are leaving.
    pub is_agreed: bool,
    /// The application could stay where it is.
    pub is_voluntary: bool,
    /// The place that the exchange leaves free in the end. Copies that leave may go there.
    pub vacancy: Option<Vacancy>,
    /// In a swap, the application whose place is asked for.
    pub after: Option<AppUid>,
    /// The application comes only for the site's demand for power. It has a request of its own,
    /// because released nodes read these terms.
    #[serde(skip)]
    pub is_for_demand: bool,
}

impl Terms {
    /// Where the copies may go that leave for the application.
    pub fn ways(&self) -> Ways {
        Ways {
            reach: usize::from(self.reach).min(REACH - 1),
            vacancy: self.vacancy,
        }
    }
}

/// The application that begins an exchange, and the site that it will leave.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The application.
    pub leaver: Leaver,
    /// Where it runs.
    pub site: Target,
}

/// A site's answer to an owner that asks for room.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// The site keeps the room for a while.
    Reserved,
    /// The site keeps the room for a while, but these copies are still in it.
    IfTheseLeave(Vec<Leaver>),
    /// There is no room.
    Refused,
    /// Too many applications have come lately.
    Later,
}

/// An application that wants the place of another one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Newcomer {
    /// Its namespace and name.
    pub app: AppKey,
    /// What others may lose for it.
    pub budget: f64,
    /// Whether others may leave for those that leave (1) or not (0).
    pub reach: u8,
    /// The place that the exchange leaves free in the end. `None` if it begins with an application
    /// that runs nowhere.
    pub origin: Option<Origin>,
}

/// What an owner has to do for a trade.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Ask a site for room. The answer goes to [`Trade::answered`](super::Trade::answered).
    Ask {
        /// The site.
        site: Target,
        /// What is asked for.
        terms: Terms,
    },
    /// Ask the owner of a copy what it costs if the copy leaves. The answer goes to
    /// [`Trade::heard`](super::Trade::heard).
    Displace {
        /// The copy.
        leaver: Leaver,
        /// Where it runs.
        site: Target,
        /// What it may cost.
        budget: f64,
        /// Whether others may leave for it.
        reach: u8,
        /// The place that it may take in a swap.
        origin: Option<Origin>,
    },
    /// Answer the owner of a newcomer what it costs if this application leaves its place. `None` if
    /// it cannot leave.
    Offer(Option<f64>),
    /// Tell the owner of a copy to leave. If it does not,
    /// [`Trade::let_down`](super::Trade::let_down) follows.
    Leave(Leaver),
    /// Tell the owner of a copy that it need not leave.
    Stay(Leaver),
    /// Give a site its promise back. It should not choose the copies that are `stuck` again soon.
    Release {
        /// The site.
        site: Target,
        /// The copies that could not leave.
        stuck: Vec<AppUid>,
    },
}

/// A site that has room for an application, or will have some when others have left.
#[derive(Clone, Debug, PartialEq)]
pub struct Destination {
    /// The site.
    pub site: Target,
    /// What the total score loses through the copies that leave it.
    pub cost: f64,
    /// The application that wanted the place where this one ran.
    pub newcomer: Option<AppKey>,
    /// The applications that leave it.
    pub leavers: Vec<Leaver>,
    /// Which move of a swap it is, if any.
    pub leg: Option<Leg>,
}

/// One of the two moves of an application in a [swap](crate::swap).
#[derive(Clone, Debug, PartialEq)]
pub enum Leg {
    /// To free room, where it waits for this place.
    Stopover(Origin),
    /// On to that place.
    Onward,
}
