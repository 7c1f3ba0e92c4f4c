//! The entries of `spec.placement.near`: places on Earth, and sites.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

/// The mean radius of the Earth in km.
const RADIUS: f64 = 6371.0;
/// Milliseconds of round-trip time for each km. Light in glass needs 0.01; cables are half as long
/// again as the straight line.
const MILLIS_PER_KM: f64 = 0.015;
/// Milliseconds of round-trip time in the networks at both ends.
const ACCESS_MILLIS: f64 = 4.0;
const EXAMPLES: &str = "write a country, such as `PT`, coordinates, such as `48.1,11.6`, or a site, such as `site/paris`";

/// A place on Earth, in degrees.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Position {
    /// Degrees north.
    pub latitude: f64,
    /// Degrees east.
    pub longitude: f64,
}

impl Position {
    /// The largest city of a country, by its ISO 3166-1 alpha-2 code.
    pub fn of_country(code: &str) -> Option<Self> {
        static COUNTRIES: LazyLock<BTreeMap<&str, Position>> = LazyLock::new(|| {
            let lines = include_str!("place/countries.csv").lines();
            let lines = lines.filter_map(|line| {
                let mut fields = line.split(',');
                let (code, _) = (fields.next()?, fields.next()?);
                let position = Position {
                    latitude: fields.next()?.parse().ok()?,
                    longitude: fields.next()?.parse().ok()?,
                };
                Some((code, position))
            });
            lines.collect()
        });
        COUNTRIES.get(code).copied()
    }

    /// The usual round-trip time to another place, in milliseconds.
    pub fn millis_to(self, other: Self) -> f64 {
        ACCESS_MILLIS + MILLIS_PER_KM * self.distance(other)
    }

    /// The distance in km on a sphere. Every node computes the same number, which the functions of
    /// the operating system do not promise.
    pub fn distance(self, other: Self) -> f64 {
        let half = |a: f64, b: f64| libm::sin((a - b).to_radians() / 2.0);
        let (north, east) = (
            half(self.latitude, other.latitude),
            half(self.longitude, other.longitude),
        );
        let cosines =
            libm::cos(self.latitude.to_radians()) * libm::cos(other.latitude.to_radians());
        let chord = (north * north + cosines * east * east).clamp(0.0, 1.0);
        2.0 * RADIUS * libm::asin(libm::sqrt(chord))
    }
}

/// One entry of `spec.placement.near`.
#[derive(Debug, Clone, PartialEq)]
pub enum Place {
    /// The site of this name.
    Site(String),
    /// A country or coordinates, as the user wrote them.
    Point(String, Position),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Site(name) => write!(f, "site/{name}"),
            Self::Point(text, _) => f.write_str(text),
        }
    }
}

impl Place {
    /// Parses one entry. A site need not exist.
    ///
    /// # Errors
    /// A message that says what to write.
    pub fn parse(text: &str) -> Result<Self, String> {
        let word = text.trim();
        if let Some(name) = word.strip_prefix("site/").filter(|name| !name.is_empty()) {
            return Ok(Self::Site(name.to_owned()));
        }
        let shown = || word.chars().take(40).collect::<String>();
        if let Some((latitude, longitude)) = word.split_once(',') {
            let degrees = |text: &str, limit: f64| {
                let number = text.trim().parse::<f64>().ok();
                number.filter(|degrees| degrees.abs() <= limit)
            };
            let position = degrees(latitude, 90.0).zip(degrees(longitude, 180.0));
            let (latitude, longitude) = position.ok_or_else(|| {
                format!(
                    "`{}` is not a latitude from -90 to 90 and a longitude from -180 to 180: {EXAMPLES}",
                    shown()
                )
            })?;
            let position = Position {
                latitude,
                longitude,
            };
            return Ok(Self::Point(word.to_owned(), position));
        }
        let code = word.to_uppercase();
        let position = Position::of_country(&code);
        let position = position.ok_or_else(|| format!("`{}` is no place: {EXAMPLES}", shown()))?;
        Ok(Self::Point(code, position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_a_country_coordinates_or_a_site() {
        let parse = |text: &str| Place::parse(text).map(|place| place.to_string());
        assert_eq!(parse(" de ").as_deref(), Ok("DE"));
        assert_eq!(parse("48.1, 11.6").as_deref(), Ok("48.1, 11.6"));
        assert_eq!(parse("site/paris").as_deref(), Ok("site/paris"));
        for wrong in [
            "XX", "paris", "91,0", "0,181", "1,2,3", "site/", "", "NaN,1",
        ] {
            let message = parse(wrong).unwrap_err();
            assert!(message.ends_with(EXAMPLES), "{wrong}: {message}");
        }
    }
}
