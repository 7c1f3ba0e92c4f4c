//! Divides pods between sites by the method of Sainte-Laguë.
//!
//! Each pod goes to the site with the highest weight / (2 × its pods + 1) that has room for it. So
//! one more pod never takes a pod away from a site.

use std::collections::BTreeMap;

use krake_model::Resources;
use krake_model::several::{Division, SlotNumber};

/// Above this number of pods they are handed out in groups, which bounds the time.
const ONE_BY_ONE: u32 = 200;

/// An object whose pods can be divided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Divisible {
    /// Its kind and name, such as `Deployment/web`.
    pub title: String,
    /// Its pods at all sites together.
    pub pods: u32,
    /// What one of them needs.
    pub pod: Resources,
}

/// The number of pods of each object, by its title.
pub type Shares = BTreeMap<String, u32>;

/// The shares of each slot. `fixed` is what the other objects need at every site. Each site gets
/// one pod at least. Pods for which no site has room are divided by weight alone.
pub fn divide(
    division: &Division,
    objects: &[Divisible],
    fixed: &Resources,
) -> BTreeMap<SlotNumber, Shares> {
    let parts: Vec<_> = division.parts.values().collect();
    let least = |object: &Divisible| object.pods.min(1);
    let first = objects
        .iter()
        .map(|object| object.pod.times(least(object).into()));
    let mut used = vec![first.fold(*fixed, |sum, one| sum.saturating_add(&one)); parts.len()];
    let mut shares = vec![Shares::new(); parts.len()];
    for object in objects {
        let mut pods = vec![least(object); parts.len()];
        let mut left = object.pods.saturating_sub(pods.iter().sum());
        while left > 0 {
            let step = left.div_ceil(ONE_BY_ONE);
            let needs = object.pod.times(step.into());
            let fits = |at: usize| {
                parts[at]
                    .room
                    .is_none_or(|room| used[at].saturating_add(&needs).fits(&room))
            };
            let claim = |at: usize, other: usize| {
                u64::from(parts[at].weight) * (2 * u64::from(pods[other]) + u64::from(step))
            };
            let order = |a: &usize, b: &usize| {
                (fits(*a), claim(*a, *b), b).cmp(&(fits(*b), claim(*b, *a), a))
            };
            let Some(best) = (0..parts.len()).max_by(order) else {
                break;
            };
            pods[best] += step;
            used[best] = used[best].saturating_add(&needs);
            left -= step;
        }
        for (shares, pods) in shares.iter_mut().zip(pods) {
            shares.insert(object.title.clone(), pods);
        }
    }
    division.parts.keys().copied().zip(shares).collect()
}

#[cfg(test)]
mod tests {
    use krake_model::several::Part;

    use super::*;

    fn shares(pods: u32, parts: &[(u32, Option<u64>)]) -> Vec<u32> {
        let room = |pods| Resources {
            pods,
            ..Resources::ZERO
        };
        let parts = parts.iter().map(|(weight, pods)| Part {
            site: String::new(),
            weight: *weight,
            room: pods.map(room),
        });
        let division = Division {
            generation: 1,
            parts: (0..).zip(parts).collect(),
        };
        let object = Divisible {
            title: "web".to_owned(),
            pods,
            pod: room(1),
        };
        let shares = divide(&division, &[object], &Resources::ZERO);
        shares.values().map(|shares| shares["web"]).collect()
    }

    #[test]
    fn pods_are_divided_by_weight_as_far_as_room_allows() {
        let even = [(1, None); 3];
        assert_eq!(shares(7, &even), [3, 2, 2]);
        assert_eq!(shares(2, &even), [1, 1, 1]);
        assert_eq!(shares(0, &even), [0, 0, 0]);
        assert_eq!(shares(8, &[(3, None), (1, None)]), [6, 2]);
        assert_eq!(
            shares(9, &[(1, Some(2)), (1, Some(9)), (1, None)]),
            [2, 4, 3]
        );
        assert_eq!(shares(10, &[(1, Some(2)), (1, Some(4))]), [5, 5]);
        assert_eq!(
            shares(2_000_000_000, &[(3, None), (1, None)]),
            [1_500_000_000, 500_000_000]
        );
    }
}
