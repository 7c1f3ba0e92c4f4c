//! Whether the cluster can run movers, and from which image.

use std::time::{Duration, Instant};

use krake_driver::BackendError;
use serde_json::json;

use super::Moving;
use crate::backend::Inner;
use crate::movers::MANUAL;

/// How long an answer is used. A refusal ends sooner, because an operator may be mending it.
const IMAGE_AGE: Duration = Duration::from_secs(60);
const REFUSAL_AGE: Duration = Duration::from_secs(10);

/// The image of movers or the reason for a refusal, and until when that holds.
pub(super) type Means = (Result<String, String>, Instant);

pub(super) fn switched_off() -> String {
    format!("the site's operator has set `transfers = false`: see {MANUAL}")
}

impl Moving {
    /// The image with which a mover runs in a namespace.
    pub(super) fn proven_image(&self, place: &str) -> Option<String> {
        let mut here = self.active.values().filter(|one| one.place == place);
        here.find_map(|one| one.proven_image.clone())
    }
}

impl Inner {
    /// The image of movers, or why the backend runs none.
    pub(super) async fn mover_image(&self) -> Result<Result<String, String>, BackendError> {
        let (policy, known) = {
            let moving = self.moving.lock();
            (moving.policy.clone(), moving.means.clone())
        };
        if policy.is_refused {
            return Ok(Err(switched_off()));
        }
        if let Some((answer, _)) = known.as_ref().filter(|(_, until)| Instant::now() < *until) {
            return Ok(answer.clone());
        }
        let answer = match (self.read_means(policy.image).await, known) {
            (Err(_), Some((before, _))) => before,
            (answer, _) => answer?,
        };
        let age = if answer.is_ok() {
            IMAGE_AGE
        } else {
            REFUSAL_AGE
        };
        self.moving.lock().means = Some((answer.clone(), Instant::now() + age));
        Ok(answer)
    }

    async fn read_means(
        &self,
        chosen: Option<String>,
    ) -> Result<Result<String, String>, BackendError> {
        self.load().await?;
        let image = match chosen {
            Some(image) => Some(image),
            None => match self.guard_image().await {
                Err(error) if !error.code.is_temporary() => None,
                found => found?,
            },
        };
        let Some(image) = image else {
            return Ok(Err(format!(
                "the site has no image for movers; its operator can run the guard in the cluster, or set `mover_image`: see {MANUAL}"
            )));
        };
        for verb in ["get", "create"] {
            let right = json!({"verb": verb, "resource": "pods", "subresource": "portforward"});
            if self.lacks_right(right).await {
                return Ok(Err(format!(
                    "the site's node may not {verb} pods/portforward, through which it reaches movers; its operator can bind the role `krake-pods`: see {MANUAL}"
                )));
            }
        }
        Ok(Ok(image))
    }
}
