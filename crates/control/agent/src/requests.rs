//! Decides whether a site looks for capacity for an owner's request.

use krake_model::Timestamp;
use krake_placement::trade::Terms;

use crate::market::Market;

/// An owner's request for capacity.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// On which terms it asks.
    pub terms: Terms,
    /// Whether the application has a reservation here already.
    pub is_known: bool,
}

/// What a site does with a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It reserves capacity, if it has any or other applications leave.
    Look,
    /// The owner asks again.
    Later,
    /// It refuses for this reason.
    Refuse(String),
}

impl Request {
    /// Whether it announces a voluntary move. The market spaces these.
    pub const fn is_new_move(self) -> bool {
        self.terms.is_voluntary && !self.is_known
    }

    /// Whether it is not its turn yet.
    pub fn has_to_wait(self, market: &Market, now: Timestamp) -> bool {
        self.is_new_move() && !self.terms.is_agreed && !market.may_come(now)
    }

    /// Decides. `power` is the objection of the site's power limit, and `pods` are those that run.
    pub fn verdict(
        self,
        market: &mut Market,
        (power, is_demand_met): (Option<String>, bool),
        pods: u64,
        now: Timestamp,
    ) -> Verdict {
        let refuse = |why: &str| Verdict::Refuse(why.to_owned());
        let is_bid = self.terms.is_voluntary && self.terms.budget.is_some();
        match power {
            _ if self.is_known => Verdict::Look,
            _ if self.terms.is_agreed => refuse("the reservation has ended"),
            Some(why) => Verdict::Refuse(why),
            _ if self.terms.is_for_demand && is_demand_met => refuse("its demand for power is met"),
            _ if self.has_to_wait(market, now) => Verdict::Later,
            _ if is_bid && !market.takes_bid(pods, now) => {
                refuse("too many applications bid for capacity here")
            }
            _ => Verdict::Look,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_outlasts_a_new_power_limit_and_an_agreed_request_needs_one() {
        let refuse = |why: &str| Verdict::Refuse(why.to_owned());
        for (is_agreed, is_known, power, verdict) in [
            (false, false, None, Verdict::Look),
            (false, false, Some("limit"), refuse("limit")),
            (false, true, Some("limit"), Verdict::Look),
            (true, true, None, Verdict::Look),
            (true, false, None, refuse("the reservation has ended")),
        ] {
            let terms = Terms {
                is_agreed,
                ..Terms::default()
            };
            let (power, now) = ((power.map(str::to_owned), true), Timestamp::default());
            let decided =
                Request { terms, is_known }.verdict(&mut Market::default(), power, 0, now);
            assert_eq!(decided, verdict);
        }
    }
}
