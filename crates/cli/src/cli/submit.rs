//! Sends the objects of `apply` to a node: in their order, and many applications several at a time.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::{Future, StreamExt, future::ready};

use super::output::Ui;
use super::output::progress::Counter;
use super::report::Failure;
use crate::client::{Applied, Resource};
use crate::manifest::Document;

/// Requests that are sent at the same time.
pub(super) const CONCURRENT: usize = 32;
/// Up to this many applications in a row are sent one after the other, so that the first ones get a
/// quota that is too small for all.
const FEW: usize = 50;

/// An object to apply, with its kind.
pub(super) type Item = (Resource, Document);

/// Counts the work on objects, if they are many.
pub(super) fn progress(ui: Ui, doing: &'static str, total: usize) -> Counter {
    Counter::new(ui, doing, (total > FEW).then_some(total))
}

/// Applies the objects until one fails. Requests that have been sent by then are completed.
///
/// Returns the answer for each object that was applied, in the order of `work`, and the first
/// failure.
pub(super) async fn submit<'a, F: Future<Output = Result<Applied, Failure>>>(
    ui: Ui,
    work: &'a [Item],
    apply: impl Fn(&'a Item) -> F,
) -> (Vec<Option<Applied>>, Option<Failure>) {
    let bar = progress(ui, "applied", work.len());
    let (mut done, mut failure) = (Vec::new(), None);
    let has_failed = AtomicBool::new(false);
    // An application may use an object before it, such as a metric, but no other application.
    let is_application = |item: &Item| item.0.kind == "Application";
    for row in work.chunk_by(|one, next| is_application(one) && is_application(next)) {
        let mut answers = futures::stream::iter(row)
            .take_while(|_| ready(!has_failed.load(Ordering::Relaxed)))
            .map(&apply)
            .buffered(if row.len() > FEW { CONCURRENT } else { 1 });
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(applied) => done.push(Some(applied)),
                Err(error) => {
                    done.push(None);
                    failure.get_or_insert(error);
                    has_failed.store(true, Ordering::Relaxed);
                }
            }
            bar.count();
        }
    }
    done.resize_with(work.len(), || None);
    (done, failure)
}
