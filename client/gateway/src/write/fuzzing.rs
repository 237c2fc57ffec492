//! Takes the batches of a request for [`crate::fuzzing`].
//!
//! Invariant: each batch is given back to its request, which may fill it again.

use quorate_client::Batch;

use super::batching::BatchSource;

/// Passes each batch of a request to `each`. Returns the number of refused points, or `None` if the
/// request is malformed.
pub(crate) fn drain(request: &mut impl BatchSource, each: &mut dyn FnMut(&Batch)) -> Option<usize> {
    while let Some(batch) = request.next_batch().ok()? {
        each(&batch);
        request.intake().give_back(batch);
    }
    let rejected = &request.intake().rejected;
    drop((rejected.reasons(), rejected.hint()));
    Some(rejected.points)
}
