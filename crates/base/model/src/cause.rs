//! Why a copy is not ready, as a value that decisions can use.

use serde::{Deserialize, Serialize};

use crate::application::CONTAINER_TROUBLE;

/// The kind of trouble that the message of a copy describes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The image of a container cannot be pulled.
    Image,
    /// A container has failed, or cannot start for another reason.
    Container,
    /// Anything else, including the causes that only later versions know.
    #[default]
    #[serde(other)]
    Other,
}

impl Cause {
    /// The cause in the message of a site before version 0.6, which sends only a text.
    pub fn of_older_site(message: &str) -> Self {
        match message.split_once(CONTAINER_TROUBLE) {
            Some((_, why)) if why.contains("ErrImage") || why.contains("ImagePull") => Self::Image,
            Some(_) => Self::Container,
            None => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_older_sites_become_causes() {
        for (why, cause) in [
            ("container `web`: ErrImagePull: not found", Cause::Image),
            ("container `web`: ImagePullBackOff", Cause::Image),
            ("container `web`: exit code 3 (Error)", Cause::Container),
            ("0 of 1 pods are ready", Cause::Other),
            ("ErrImagePull", Cause::Other),
        ] {
            let message = format!("Deployment/web: {why}");
            assert_eq!(Cause::of_older_site(&message), cause, "{message}");
        }
    }

    #[test]
    fn a_cause_of_a_later_version_is_read_as_other() {
        let read = |text| serde_json::from_str::<Cause>(text).unwrap();
        assert_eq!(read(r#""Image""#), Cause::Image);
        assert_eq!(read(r#""Container""#), Cause::Container);
        assert_eq!(read(r#""VolumeCopy""#), Cause::Other);
    }
}
