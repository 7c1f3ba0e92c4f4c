//! Cuts the runs of one application into the pieces that were accounted, and those that were not.

use crate::history::{History, merged, outside, within};
use crate::records::{Run, Span, site_of};

/// A part of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece<'a> {
    pub(crate) run: &'a Run,
    pub(crate) span: Span,
}

/// The time of one application in the window.
#[derive(Debug, Default)]
pub(crate) struct Pieces<'a> {
    /// Accounted pieces that do not overlap. The baselines cover these.
    pub(crate) single: Vec<Piece<'a>>,
    /// Accounted pieces of a second copy, as during a move. They are a cost of moving.
    pub(crate) extra: Vec<Piece<'a>>,
    /// Times in which no place accounted for the application.
    pub(crate) missing: Vec<Piece<'a>>,
}

/// Splits pieces into those that come first at their time, and the overlaps.
fn without_overlaps(mut pieces: Vec<Piece<'_>>) -> (Vec<Piece<'_>>, Vec<Piece<'_>>) {
    pieces.sort_by_key(|piece| piece.span);
    let (mut single, mut extra, mut covered) = (Vec::new(), Vec::new(), i64::MIN);
    for Piece { run, span } in pieces {
        let cut = covered.clamp(span.0, span.1);
        let part = |span: Span| (span.0 < span.1).then_some(Piece { run, span });
        extra.extend(part((span.0, cut)));
        single.extend(part((cut, span.1)));
        covered = covered.max(span.1);
    }
    (single, extra)
}

impl<'a> Pieces<'a> {
    pub(crate) fn of(history: &History, runs: &'a [Run]) -> Self {
        let span_of = |run: &Run| {
            let to = run.to.unwrap_or(i64::MAX).min(history.window.1);
            (run.from.max(history.window.0), to)
        };
        let mut accounted = Vec::new();
        for run in runs {
            if let Some(place) = history.places.get(&run.place) {
                let spans = within(&place.spans, span_of(run));
                accounted.extend(spans.map(|span| Piece { run, span }));
            }
        }
        let covered = merged(accounted.iter().map(|piece| piece.span).collect());
        let missing = runs.iter().flat_map(|run| {
            let spans = outside(&covered, span_of(run)).into_iter();
            spans.map(move |span| Piece { run, span })
        });
        let (single, extra) = without_overlaps(accounted);
        Self {
            single,
            extra,
            missing: without_overlaps(missing.collect()).0,
        }
    }
}

/// The moves among the runs of an application, which are ordered by their starts. Each is the place
/// that was left, and the new run.
pub(crate) fn moves<'a>(history: &History, runs: &'a [Run]) -> Vec<(&'a str, &'a Run)> {
    // At its first site, a plain Job has shared the runs of its namespace.
    let arrival = runs.first().filter(|run| {
        run.app.is_job() && !run.continues && site_of(&run.first) != site_of(&run.place)
    });
    let mut moves = Vec::from_iter(arrival.map(|run| (&*run.first, run)));
    // The runs that have not ended, and the newest one.
    let mut candidates: Vec<&Run> = Vec::new();
    for run in runs {
        // A lost site ends its run late or never, so only accounted time counts.
        let end = |earlier: &&Run| {
            let span = (earlier.from, earlier.to.unwrap_or(i64::MAX).min(run.from));
            let place = history.places.get(&earlier.place);
            let last = place.and_then(|place| within(&place.spans, span).last());
            last.map_or(earlier.from, |(_, to)| to)
        };
        let before = candidates.iter().copied().max_by_key(end);
        if let Some(before) = before.filter(|before| !run.continues && before.place != run.place) {
            moves.push((&before.place, run));
        }
        candidates.retain(|earlier| earlier.to.is_none_or(|to| to > run.from));
        candidates.push(run);
    }
    moves
}
