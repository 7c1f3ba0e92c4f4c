//! Times in the `url` of an `http` source: `{now}`, `{now-2h}` and `{now+48h}`.

use krake_model::Timestamp;

/// Replaces the times in `url` by RFC 3339 times in UTC, to the minute. Other braces stay, because
/// some servers take JSON in their queries.
///
/// # Errors
/// When a time cannot be read.
pub fn at(url: &str, now: Timestamp) -> Result<String, String> {
    let mut pieces = url.split("{now");
    let mut address = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        if !piece.starts_with(['}', '+', '-']) {
            address.extend(["{now", piece]);
            continue;
        }
        let (time, rest) = piece
            .split_once('}')
            .and_then(|(offset, rest)| Some((shifted(now, offset)?, rest)))
            .ok_or("url has a time that cannot be read: write {now}, {now-2h} or {now+48h}")?;
        address.extend([&time.strftime("%FT%RZ").to_string(), rest]);
    }
    Ok(address)
}

fn shifted(now: Timestamp, offset: &str) -> Option<jiff::Timestamp> {
    let now = jiff::Timestamp::from_millisecond(now.as_millis()).ok()?;
    let Some((sign, length)) = offset.split_at_checked(1) else {
        return Some(now);
    };
    let length = humantime::parse_duration(length).ok()?;
    match sign {
        "+" => now.checked_add(length).ok(),
        _ => now.checked_sub(length).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_filled_in_and_other_braces_stay() {
        let now = Timestamp::from_millis(1_524_679_620_350);
        assert_eq!(
            at("/{now}/a?b={now-30m}&c={now+2d}&d={nowhere}", now).unwrap(),
            "/2018-04-25T18:07Z/a?b=2018-04-25T17:37Z&c=2018-04-27T18:07Z&d={nowhere}"
        );
        for url in ["{now+}", "{now-2}", "{now+2h", "{now+99999years}"] {
            assert!(at(url, now).unwrap_err().contains("write {now}"), "{url}");
        }
    }
}
